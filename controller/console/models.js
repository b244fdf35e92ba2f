// @ts-check
// The Models page: the deployments, the library of model files, and all workers.

import { change, get, list } from "./api.js";
import { dependentsOfModel } from "./dependents.js";
import { deploy, fitOf } from "./deploy.js";
import { deploymentPage } from "./deployment.js";
import { deploymentTable, watchDeployments } from "./deployments.js";
import { button, confirm, h } from "./dom.js";
import { KINDS, deploymentHash, deploymentName, kindOf } from "./kinds.js";
import { Loaded, action, failure, inform, listing, lock, muted, tabs } from "./parts.js";
import { downloadTable, importModel } from "./pull.js";
import { serve } from "./serve.js";
import { number, size, t } from "./text.js";
import { meter, table } from "./views.js";
import { workerColumns } from "./workers.js";

const TABS = [
  { hash: "#models", title: t("Deployments") },
  { hash: "#models?tab=library", title: t("Library") },
  { hash: "#models?tab=workers", title: t("Workers") },
];

/** @param {State} state @param {string | undefined} name @param {URLSearchParams} query @returns {Page} */
export function models(state, name, query) {
  if (name) return deploymentPage(state, deploymentName(name));
  const tab = query.get("tab");
  const current = TABS.find((one) => one.hash === `#models?tab=${tab}`) ?? TABS[0];
  const deployments = current === TABS[0] ? watchDeployments(state) : undefined;
  /** @type {Loaded<[Model[], {download: Download | null}]>} */
  const data = new Loaded(() => Promise.all([list("models"), get("download")]), state.redraw);

  function content() {
    if (!deployments) return tab === "library" ? data.show(([all]) => library(state, all)) : workers(state);
    return [
      deploymentTable(state, deployments.data),
      Boolean(deployments.data.error) && failure(deployments.data.error),
    ];
  }
  const live = () => [
    h(
      "div",
      { class: "row toolbar" },
      state.roles.includes("system") && button(t("Deploy a model"), () => serve(state), { class: "primary" }),
      state.may("system") ? button(t("Import"), () => importModel(state)) : lock(state, "system"),
    ),
    h("div", null, data.value && downloadTable(state, data.value[1].download, data.value[0])),
    tabs(TABS, current),
    content(),
  ];
  function poll() {
    data.poll();
    deployments?.poll();
  }
  return { live, poll };
}

/** @param {State} state @param {Model[]} rows */
function library(state, rows) {
  /** @param {Model} model */
  async function remove({ name, revision }) {
    const question = {
      title: t("Remove {0}?", name),
      effect: t("Every server deletes its files."),
      fields: await dependentsOfModel(revision),
      verb: t("Remove"),
      danger: true,
    };
    confirm(question, () => change("DELETE", `models/${revision}`).then(state.refresh));
  }
  /** @param {Model} model */
  const actions = (model) => [
    button(t("Does it fit?"), () => inform(model.name, fitOf(() => model).element)),
    state.may("system") && [
      button(t("Deploy"), () => deploy(state, rows, { revision: model.revision })),
      model.deployments.length === 0 && action(state, t("Remove"), () => remove(model)),
    ],
  ];
  /** @param {Model} model */
  function servedAs({ deployments: [first, ...others] }) {
    if (!first) return muted(t("not deployed"));
    return [
      h("a", { href: deploymentHash(first) }, first),
      others.length > 0 && muted(t("and {0} more", others.length)),
    ];
  }
  return listing(
    state,
    {
      title: t("Library"),
      rows,
      words: (row) => [row.name, row.revision, row.architecture],
      empty: t("No models yet. Deploy one from a hub, or import its files."),
    },
    [
      [t("Name"), (row) => [h("b", null, row.name), muted(h("code", null, row.revision.slice(0, 12)))], "wrap"],
      [t("Task"), (row) => [KINDS[kindOf(row.architecture)].title, muted(row.architecture)]],
      [t("Deployment"), servedAs, "wrap"],
      [t("Context"), (row) => number(row.context), "number"],
      [t("Size"), (row) => (row.here ? size(row.bytes) : meter(row.bytes_here, row.bytes, size(row.bytes))), "number"],
      [t("Actions"), actions, "actions"],
    ],
  );
}

/** @param {State} state */
function workers(state) {
  /** @type {Column<WorkerRow>} */
  const batch = [t("Batch"), (row) => meter(row.running, row.max_batch, `${row.running} / ${row.max_batch}`)];
  return table(t("Workers"), state.site.workers, workerColumns(state, batch));
}
