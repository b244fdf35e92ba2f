// @ts-check
// The pages, and who sees each. The server checks every call, whatever is shown here.

import { audit } from "./audit.js";
import { chat } from "./chat.js";
import { documents } from "./documents.js";
import { guards } from "./guards.js";
import { history } from "./history.js";
import { keys } from "./keys.js";
import { models } from "./models.js";
import { own } from "./own.js";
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
 * @property {string} name In the address.
 * @property {string} title
 * @property {string} guide Its page in the manual.
 * @property {(state: State, argument?: string) => Page} open
 * @property {Role[]} [needs] One of these roles.
 * @property {string} [operation] What a project's key needs.
 * @property {boolean} [unfiltered] It has no use for the filter box.
 */

/** @param {(state: State) => Child} view @returns {Entry["open"]} */
const watching = (view) => (state) => ({ live: () => view(state) });

/** @type {Entry[]} */
const CLUSTER = [
  { name: "overview", guide: "console", title: t("Overview"), open: watching(views.overview), unfiltered: true },
  { name: "history", guide: "history", title: t("History"), open: history, unfiltered: true },
  { name: "models", guide: "models", title: t("Models"), open: models },
  { name: "routes", guide: "routes", title: t("Routes"), open: routes },
  { name: "agents", guide: "operating", title: t("Agents"), open: watching(views.agents) },
  { name: "gpus", guide: "gpus", title: t("GPUs"), open: watching(views.gpus) },
  { name: "alerts", guide: "alerts", title: t("Alerts"), open: watching(views.alerts) },
  { name: "requests", guide: "troubleshooting", title: t("Requests"), open: requests },
];

/** @type {Entry[]} */
const ACCESS = [
  { name: "projects", guide: "access", title: t("Projects"), open: projects },
  { name: "keys", guide: "access", title: t("Keys"), open: keys },
  { name: "usage", guide: "access", title: t("Usage"), open: usage },
  { name: "words", guide: "filter", title: t("Word lists"), open: words, needs: ["security"] },
  { name: "guards", guide: "guards", title: t("Guards"), open: guards },
  { name: "providers", guide: "hosted", title: t("Hosted providers"), open: providers },
  { name: "users", guide: "end-users", title: t("End users"), open: users, needs: ["security", "audit"], unfiltered: true },
  { name: "audit", guide: "audit", title: t("Audit"), open: audit, needs: ["audit"], unfiltered: true },
];

/** @type {Entry[]} */
const PROJECT = [
  { name: "own", guide: "api", title: t("My key"), open: own },
  { name: "chat", guide: "console", title: t("Playground"), open: chat, operation: "chat", unfiltered: true },
  { name: "documents", guide: "knowledge", title: t("Knowledge bases"), open: documents, operation: "documents" },
];

/**
 * A caller's pages, in groups.
 * @param {{roles: Role[], key?: OwnKey}} caller Only one without roles has `key`.
 */
export function menu({ roles, key }) {
  const project = {
    title: t("Workspace"),
    pages: PROJECT.filter(({ operation }) => !key || !operation || may(key, operation)),
  };
  if (key) return [project];
  return [
    { title: t("Cluster"), pages: CLUSTER },
    { title: t("Access"), pages: ACCESS.filter(({ needs }) => needs?.some((role) => roles.includes(role)) ?? true) },
    project,
  ];
}
