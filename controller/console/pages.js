// @ts-check
// The pages, and who sees each. The server checks every call, whatever is shown here.

import { audit } from "./audit.js";
import { documents } from "./documents.js";
import { guards } from "./guards.js";
import { history } from "./history.js";
import { keys } from "./keys.js";
import { models } from "./models.js";
import { overview } from "./overview.js";
import { own } from "./own.js";
import { PLAYGROUND_OPERATIONS, playground } from "./playground.js";
import { may } from "./project-key.js";
import { projects } from "./projects.js";
import { providers } from "./providers.js";
import { requests } from "./requests.js";
import { routes } from "./routes.js";
import { t } from "./text.js";
import { usage } from "./usage.js";
import { users } from "./users.js";
import * as views from "./views.js";
import { words } from "./words.js";

/**
 * @typedef {object} Entry
 * @property {string} title
 * @property {string} [about] What the page is for.
 * @property {import("./icons.js").IconName} icon
 * @property {string} guide Its page in the manual, and after `#` the section.
 * @property {(state: State, argument: string | undefined, query: URLSearchParams) => Page} open
 * @property {Role[]} [needs] One of these roles.
 * @property {string[]} [operations] A project's key needs one of these.
 * @property {boolean} [unfiltered] It has no use for the filter box.
 */

/** @param {(state: State) => Child} view @returns {Entry["open"]} */
const watching = (view) => (state) => ({ live: () => view(state) });

/**
 * By their names in the address, which links and bookmarks rely on.
 * @type {Record<string, Entry>}
 */
const PAGES = {
  overview: {
    title: t("Overview"),
    icon: "panels",
    guide: "console",
    open: watching(overview),
    unfiltered: true,
  },
  models: {
    title: t("Models"),
    about: t("What the cluster serves, and the model files that it keeps."),
    icon: "cube",
    guide: "models",
    open: models,
  },
  chat: {
    title: t("Playground"),
    icon: "bubble",
    guide: "console",
    open: playground,
    operations: PLAYGROUND_OPERATIONS,
    unfiltered: true,
  },
  documents: {
    title: t("Knowledge bases"),
    about: t("Documents that models search and cite when they answer."),
    icon: "book",
    guide: "knowledge",
    open: documents,
    operations: ["documents"],
  },
  routes: {
    title: t("Routes"),
    about: t("One name for several models, for canaries and fall-backs."),
    icon: "fork",
    guide: "routes",
    open: routes,
  },
  providers: {
    title: t("Hosted providers"),
    about: t("Models outside the cluster, and the projects that may use them."),
    icon: "cloud",
    guide: "engines#hosted",
    open: providers,
  },
  agents: {
    title: t("Agents"),
    about: t("The servers that run models."),
    icon: "servers",
    guide: "operating#operating",
    open: watching(views.agents),
  },
  gpus: {
    title: t("GPUs"),
    about: t("The health and load of every GPU."),
    icon: "chip",
    guide: "operating#gpus",
    open: watching(views.gpus),
  },
  requests: {
    title: t("Requests"),
    about: t("Find a request, and see where it waited and ran."),
    icon: "arrows",
    guide: "operating#symptoms",
    open: requests,
  },
  history: {
    title: t("History"),
    about: t("A week of traffic and latency, by model and project."),
    icon: "curve",
    guide: "alerts#history",
    open: history,
    unfiltered: true,
  },
  usage: {
    title: t("Usage"),
    about: t("Calls and tokens, for bills and quotas."),
    icon: "bars",
    guide: "access",
    open: usage,
  },
  alerts: {
    title: t("Alerts"),
    about: t("What needs an operator, and what to do about it."),
    icon: "bell",
    guide: "alerts",
    open: watching(views.alerts),
  },
  keys: {
    title: t("API keys"),
    about: t("Who may call the cluster, and within which limits."),
    icon: "key",
    guide: "access",
    open: keys,
  },
  projects: {
    title: t("Projects"),
    about: t("Departments and applications, each with its own keys and quota."),
    icon: "folder",
    guide: "access",
    open: projects,
  },
  own: {
    title: t("My key"),
    about: t("What this key may do, and what it has used."),
    icon: "card",
    guide: "api",
    open: own,
  },
  words: {
    title: t("Word lists"),
    about: t("Block or mask terms and PII in prompts and responses."),
    icon: "funnel",
    guide: "filter",
    open: words,
    needs: ["security"],
  },
  guards: {
    title: t("Guardrails"),
    about: t("Services that check a project's prompts and responses."),
    icon: "shield",
    guide: "filter#guards",
    open: guards,
  },
  users: {
    title: t("End users"),
    about: t("Export or erase what the cluster stores about one person."),
    icon: "person",
    guide: "encryption#end-users",
    open: users,
    needs: ["security", "audit"],
    unfiltered: true,
  },
  audit: {
    title: t("Audit"),
    about: t("The signed record of requests, refusals and changes."),
    icon: "sheet",
    guide: "audit",
    open: audit,
    needs: ["audit"],
    unfiltered: true,
  },
};

const ADMINISTRATOR_MENU = [
  { title: "", names: ["overview", "models", "chat", "documents"] },
  { title: t("Serving"), names: ["routes", "providers", "agents", "gpus"] },
  { title: t("Monitoring"), names: ["requests", "history", "usage", "alerts"] },
  { title: t("Access"), names: ["keys", "projects", "own"] },
  { title: t("Compliance"), names: ["words", "guards", "users", "audit"] },
];
const PROJECT_MENU = [{ title: "", names: ["own", "chat", "documents"] }];

/**
 * A caller's pages, in groups.
 * @param {{roles: Role[], key?: OwnKey}} caller Only one without roles has `key`.
 */
export function menu({ roles, key }) {
  /** @param {Entry} entry */
  const isOffered = ({ needs, operations }) =>
    (key ? operations?.some((one) => may(key, one)) : needs?.some((role) => roles.includes(role))) ?? true;
  return (key ? PROJECT_MENU : ADMINISTRATOR_MENU).map(({ title, names }) => ({
    title,
    pages: names.map((name) => ({ name, ...PAGES[name] })).filter(isOffered),
  }));
}
