// What the typed modules share: the state of a page, and the parts of the APIs' answers that they read.

type Child = Node | string | number | false | null | undefined | Child[];
type Fields = Record<string, unknown>;
type Kind = "chat" | "embedding" | "rerank" | "speech";
type Role = "system" | "security" | "audit";

/** A heading, a cell, and optionally a class. `false` leaves the column out. */
type Column<Row> = [string, (row: Row) => Child, string?] | false;

interface State {
  /** As in audit records. */
  caller: string;
  /** Empty for a project's key. */
  roles: Role[];
  /** Only administrators have it. */
  site: Site;
  /** Why `site` is out of date. */
  error: string | null;
  readonly allowsChanges: boolean;
  /** The text in the filter box, and how many rows a table shows. */
  find: string;
  rows: number;
  /** Whether the user has the role, and has allowed changes. */
  may(role: Role): boolean;
  toggleChanges(): void;
  /** Shows the result of an action until the next one, or the next page. */
  notify(text: Child, isError?: boolean): void;
  /** Shows why an action failed, until the next action begins. Unlike a warning, it is outdated by then. */
  fail(error: unknown): void;
  redraw(): void;
  refresh(): Promise<void>;
  /** Opens another page at once, so that a notice can follow. */
  visit(hash: string): void;
  /** Builds the page anew. */
  reopen(): void;
}

interface Page {
  /** Of a page about one thing, below the menu's entry. */
  title?: string;
  /** Overrides the menu's entry. */
  hasFilter?: () => boolean;
  /** Built once, so it can hold forms. */
  fixed?: Child;
  /** Drawn below that after every change of the state. */
  live?: () => Child;
  /** Called every two seconds. */
  poll?: () => void;
}

/** One control of a form. */
interface Setting<Value = unknown> {
  element: HTMLElement;
  read(): Value;
  isChanged(): boolean;
}

/** A controller's words in the reader's language, and in English if that says more. */
interface Message {
  message: string;
  original?: string;
}

interface Coded {
  code: string;
  message: string;
}

interface Gap extends Coded {
  count: number;
}

interface Hit {
  category: string;
  verdict: string;
  count: number;
}

interface Site {
  site: string;
  node: string;
  leader: string | null;
  partner: { site: string; connected: boolean } | null;
  controllers: { state: string }[];
  /** How many are fine, and how many there should be. */
  counts: Record<"agents" | "workers" | "gpus", [number, number]>;
  deployments: { rows: DeploymentRow[]; total: number };
  workers: { rows: WorkerRow[]; total: number };
  alerts: { rows: { rule: string; status: string }[] };
  firing: number;
  /** The tables have only the rows that matched the filter box. */
  isFiltered?: boolean;
  points: Fields[];
  current: Fields | null;
  now_ms: number;
  requests: { rows: Turn[]; total: number };
}

interface DeploymentRow {
  name: string;
  architecture: string | null;
  ready: number;
  /** Replicas with old settings that serve in place of missing ones. */
  serving_outdated?: number;
  wanted: number;
  asleep?: boolean;
  queued: number;
  p95_ms: number | null;
  detail: string;
}

interface WorkerBase {
  worker: string;
  agent: string;
  state: string;
  restarts: number;
  detail: string;
  outdated?: boolean;
}

/** A worker in the overview. */
interface WorkerRow extends WorkerBase {
  running: number;
  max_batch: number;
}

/** A worker in its deployment. */
interface Replica extends WorkerBase {
  retiring?: boolean;
  cards: number[];
}

interface Policy {
  operations: string[] | null;
  models: string[] | null;
  networks: string[] | null;
  expires_ms: number | null;
  calls_per_day: number | null;
  tokens_per_day: number | null;
  requests_per_second: number | null;
  burst: number | null;
  concurrent_requests: number | null;
}

interface Tenant {
  id: string;
  display_name?: string;
  weight: number;
  time_zone: string;
  context_hours: number;
  context_mib: number;
  share_prefix_cache?: boolean;
  tokens_per_month?: number;
}

interface Project {
  id: string;
  display_name?: string;
  tenant: string;
  class: string;
  cache: string;
  replicated: string;
  deadline_ms: number;
  available: boolean;
  audit_texts: boolean;
  tokens_per_month?: number;
  policy: Policy;
}

interface Key {
  id: string;
  project: string;
  status: string;
  note: string;
  created_ms: number;
  max_concurrent: number;
  access_key: string | null;
  secrets: number;
  policy: Policy;
  roles: Role[];
  pending_at?: string;
  last_used_ms?: number;
  last_used_day?: string;
}

interface Spent {
  calls: number;
  prompt_tokens: number;
  completion_tokens: number;
  reserved_tokens: number;
}

type Dimension = "tenant" | "project" | "key" | "model";
/** `cached_tokens` is null if it is unknown, and absent if the caller may not know it. */
type UsageLine = Spent & Record<Dimension | "day", string> & { estimated_tokens?: number; cached_tokens?: number | null };

/** Days whose usage may be incomplete. */
interface UsageGap {
  reason: "dropped" | "restored" | "other_site" | "too_long";
  from: string | null;
  to: string;
}

interface QuotaMeter {
  tenant: string;
  project: string | null;
  key: string | null;
  unit: "calls" | "tokens";
  period: "day" | "month";
  used: number;
  limit: number;
}

interface Account {
  id: string;
  policy: Policy;
  today: Spent | null;
}

/** `GET /v1/key`. */
interface OwnKey extends Account {
  project: Account;
  tenant: string;
  resets_ms: number;
  budgets?: { of: "project" | "tenant"; tokens_per_month: number; used: number | null; resets_ms: number }[];
}

/** An entry of `GET /v1/models`. Language models have `ready`, adapters `parent`, and others `task` and `available`. */
interface ServedModel {
  id: string;
  max_model_len: number;
  ready?: boolean;
  task?: Kind;
  available?: boolean;
  parent?: string;
  input_modalities?: string[];
}

interface Model {
  name: string;
  revision: string;
  architecture: string;
  context: number;
  bytes: number;
  bytes_here: number;
  here: boolean;
  chats: boolean;
  has_plan: boolean;
  deployments: string[];
}

interface Deployment {
  name: string;
  model: string;
  revision: string;
  wanted: number;
  ready: number;
  aliases: string[];
  device: string;
  quant: string;
  rounding?: string;
  split: number;
  threads?: number;
  max_batch: number;
  max_context: number;
  cache_bytes: number;
  draft?: string;
  engine?: { name: string; nodes: number; options: Record<string, string> };
  constraints: { labels: Record<string, string>; sites: string[] };
  options: { idle_after_s?: number; max_replicas?: number; scale_up_after_s?: number; scale_down_after_s?: number };
  scaling?: {
    replicas: number;
    lacks_room: boolean;
    last: { from: number; to: number; reason: string; at_ms: number } | null;
  };
  asleep: boolean;
  workers: Replica[];
  failed_change?: { reason: string; reverted: boolean };
  unmet: string;
  blocked: string;
  notes: string[];
  warnings?: string[];
}

interface Route {
  name: string;
  is_alias: boolean;
  targets: { deployment: string; weight: number }[];
  fallbacks: string[];
  hosted: string | null;
  traffic: RouteTraffic[];
}

interface RouteTraffic {
  model: string;
  /** Null for a hosted model. */
  ready: boolean | null;
  requests: number;
  errors: number;
  passed_on: number;
  first_token_p50_ms: number | null;
  first_token_p95_ms: number | null;
}

/** The cards of one type in a server, or with `gpus` 0 its processor. */
interface Hardware {
  gpus: number;
  name: string;
  memory_bytes: number;
}

interface Layout {
  split: number;
  quant: string;
  fits: boolean;
  default: boolean;
  weight_bytes: number;
  step_bytes: number;
  context: number;
  requests: number;
}

interface Plan {
  request_tokens: number;
  servers: (Hardware & { layouts: Layout[] })[];
}

interface Download {
  model: string;
  name: string;
  state: string;
  done: number;
  total: number;
  error: string | null;
}

interface Store {
  id: string;
  name: string;
  model: string;
  usage_bytes: number;
  needs_reindex: boolean;
  unserved_models?: { model: string; state: string }[];
  file_counts: { total: number; in_progress: number; failed: number };
}

interface StoredFile {
  id: string;
  filename: string;
  status: string;
  file_bytes: number;
  created_at: number;
  attributes: Record<string, string | number | boolean>;
  replaces?: string[];
  withdrawn?: boolean;
  last_error: Coded | null;
  warnings: Gap[];
}

interface Passage {
  text: string;
  heading: string;
  page: number | null;
  read_by?: string;
  file_id?: string;
  subject?: string;
  created_at?: number;
  attributes?: StoredFile["attributes"];
  warnings?: Gap[];
  filename?: string;
  score?: number;
  index?: number;
}

interface AuditRecord {
  position: string;
  at_ms: number;
  site: string;
  seq: number;
  event: string;
  request: string | null;
  project: string | null;
  key: string | null;
  address: string | null;
  status: number | null;
  user: string | null;
  route: string | null;
  provider: string | null;
  sent_to: string | null;
  guard: string | null;
  summary: string;
  is_reservation?: boolean;
  changed_project?: string;
  differences?: Difference[];
  record: { what: unknown };
}

interface AuditRow {
  at_ms: number;
  site: string;
  seq: number;
  event: string;
  kind: string;
  request: string | null;
  project: string | null;
  key: string | null;
  address: string | null;
  user: string | null;
  model: string | null;
  status: number | null;
  tokens: AuditTokens | null;
  actor: string | null;
  target: ChangeTarget | null;
  records: AuditRecord[];
}

interface AuditTokens {
  prompt_tokens: number;
  cached_tokens: number;
  completion_tokens: number;
}

interface ChangeTarget {
  kind: string;
  name: string;
}

interface Difference {
  field: string;
  before: string | null;
  after: string | null;
}

/** The parameters of a question about past requests. Times are Unix milliseconds. */
type Selected = Record<string, string | number | null>;

interface Turn {
  arrived_ms: number;
  deployment: string;
  project: string;
  key: string;
}

interface Turns {
  turns: Turn[];
  searched_since_ms?: number;
}

interface Figures {
  requests: number;
  failed: number;
  refused: number;
  refusals: Record<string, number>;
  wait_p95_ms: number | null;
  first_token_p50_ms: number | null;
  first_token_p95_ms: number | null;
  tokens: number;
  answer_tokens_per_s_p50: number | null;
  prefix_cache_hit_rate?: number | null;
}

interface Share extends Figures {
  name: string | null;
}

interface ServingChange {
  at_ms: number;
  kind: "deployment" | "route";
  name: string;
  actor: string | null;
  differences: Difference[];
}

interface TrafficReport {
  since_ms: number;
  until_ms: number;
  step_ms: number;
  total: Figures;
  steps: (Figures & { at_ms: number })[];
  models: { rows: Share[]; total: number };
  projects: { rows: Share[]; total: number };
  changes: ServingChange[];
  is_complete: boolean;
  is_folded: boolean;
}

/** An event of a streamed chat. */
interface Chunk {
  model?: string;
  choices: { delta?: { content?: string; reasoning_content?: string }; finish_reason?: string }[];
  usage?: { completion_tokens: number };
  sources?: Passage[];
  error?: Coded;
}
