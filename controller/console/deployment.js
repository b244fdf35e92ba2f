// @ts-check
// One deployment's page: its state, how to call it, its settings, its traffic, and its workers with their logs.

import { change, list } from "./api.js";
import { dependentsOfDeployment } from "./dependents.js";
import {
  changeButtons,
  condition,
  desired,
  device,
  precision,
  servingOutdated,
  startButton,
  tryLink,
  watchDeployments,
} from "./deployments.js";
import { button, confirm, h } from "./dom.js";
import { address, examples, modelSnippets } from "./examples.js";
import { plots } from "./history.js";
import { KINDS, kindOf } from "./kinds.js";
import { Loaded, action, listing, lock, muted, remark } from "./parts.js";
import { ask, listRequests } from "./requests.js";
import { scalingTable } from "./scaling.js";
import { duration, number, size, t } from "./text.js";
import { badge, empty } from "./views.js";
import { workerColumns } from "./workers.js";

const TRAFFIC_SPAN_MS = 3_600_000;
const TRAFFIC_STEPS = 60;
/** The history is counted by the minute, so it need not follow every refresh. */
const TRAFFIC_PAUSE_MS = 10_000;
/** With more workers than this, the page has a filter box. */
const FEW_WORKERS = 10;

/** @param {State} state @param {string} name @returns {Page} */
export function deploymentPage(state, name) {
  const deployments = watchDeployments(state);
  /** @type {Loaded<Model[]>} */
  const models = new Loaded(() => list("models"), state.redraw);
  let trafficMs = 0;
  /** @type {Loaded<TrafficReport>} */
  const traffic = new Loaded(() => {
    trafficMs = performance.now();
    return ask(state, "history", { model: name, since: state.site.now_ms - TRAFFIC_SPAN_MS, steps: TRAFFIC_STEPS });
  }, state.redraw);
  const found = () => deployments.data.value?.find((one) => one.name === name);
  const modelOf = () => models.value?.find((one) => one.revision === found()?.revision);

  function draw() {
    const deployment = found();
    if (!deployment) return h("section", { class: "card" }, empty(t("There is no deployment {0}.", name)));
    const model = modelOf();
    const kind = kindOf(model?.architecture);
    const isStopped = condition(deployment) === "stopped";
    const { reload } = deployments.data;
    return [
      h(
        "div",
        { class: "row toolbar" },
        isStopped ? startButton(state, name, reload) : tryLink(kind, name, "primary"),
        state.may("system")
          ? [changeButtons(state, name, isStopped, reload), action(state, t("Remove"), () => remove(state, deployment))]
          : lock(state, "system"),
      ),
      h("div", null, problems(deployment)),
      summary(deployment, kind),
      h(
        "div",
        { class: "pairs wide-first" },
        h(
          "section",
          { class: "card stack" },
          h("div", { class: "row spread" }, h("h2", null, t("Call this model")), address()),
          examples(modelSnippets(kind, name)),
        ),
        settings(deployment, model),
      ),
      workers(state, deployment),
      h("div", null, scalingTable(deployment)),
      h(
        "div",
        { class: "row section" },
        h("h2", null, t("Traffic in the last hour")),
        button(t("List these requests"), () => listRequests({ model: name }), { class: "small" }),
      ),
      traffic.show((report) => h("div", { class: "pairs" }, trafficPlots(report, kind, state.redraw))),
    ];
  }

  function poll() {
    deployments.poll();
    if (!modelOf()) models.poll();
    if (performance.now() - trafficMs >= TRAFFIC_PAUSE_MS) traffic.poll();
  }
  return {
    title: name,
    live: () => models.show(() => deployments.data.show(draw)),
    poll,
    hasFilter: () => (found()?.workers.length ?? 0) > FEW_WORKERS,
  };
}

/** @param {State} state @param {Deployment} deployment */
async function remove(state, deployment) {
  const { name } = deployment;
  const question = {
    title: t("Remove {0}?", name),
    effect: t("Requests for it will fail. The model stays in the library."),
    fields: await dependentsOfDeployment(deployment),
    verb: t("Remove"),
    danger: true,
  };
  confirm(question, async () => {
    await change("DELETE", `deployments/${encodeURIComponent(name)}`);
    state.visit("#models");
    await state.refresh();
  });
}

/**
 * Only a language model has tokens to time.
 * @param {TrafficReport} report @param {Kind} kind @param {() => void} redraw
 */
function trafficPlots(report, kind, redraw) {
  const [requests, firstToken, tokens, queue] = plots(report, redraw);
  return kind === "chat" ? [requests, firstToken, tokens, queue] : [requests, queue];
}

/** @param {Deployment} deployment */
function problems({ blocked, unmet, failed_change: failed }) {
  const unplaced = blocked || unmet;
  return [
    unplaced && h("div", { class: "banner" }, h("b", null, t("Not every replica has a place.")), remark(unplaced)),
    failed &&
      h(
        "div",
        { class: "banner" },
        h("b", null, failed.reverted ? t("The last change failed, and was undone.") : t("The last change failed.")),
        remark(failed.reason),
      ),
  ];
}

/** @param {Deployment} deployment @param {Kind} kind */
function summary(deployment, kind) {
  /** @param {string} label @param {Child} value */
  const tile = (label, value) => h("div", { class: "tile" }, h("span", null, label), h("b", null, value));
  return h(
    "section",
    { class: "card summary" },
    h(
      "div",
      { class: "tiles" },
      tile(t("State"), badge(condition(deployment))),
      tile(t("Replicas ready"), `${number(deployment.ready + servingOutdated(deployment))} / ${number(desired(deployment))}`),
      tile(t("Task"), KINDS[kind].title),
      tile(t("Device"), device(deployment)),
      tile(t("Precision"), precision(deployment)),
    ),
  );
}

/** @param {Deployment} deployment @param {Model} [model] */
function settings(deployment, model) {
  const { aliases, constraints, engine, options } = deployment;
  /** @param {Record<string, string>} [all] */
  const pairs = (all = {}) =>
    Object.entries(all).map(([name, value]) => h("div", null, h("code", null, value ? `${name}=${value}` : name)));
  /** @type {[string, Child][]} */
  const rows = [
    [t("Model"), deployment.model],
    [t("Revision"), h("code", null, deployment.revision.slice(0, 12))],
    [t("Architecture"), model?.architecture],
    [t("Aliases"), aliases.join(", ")],
    [t("Engine"), engine?.name ?? "izar"],
    [t("Engine options"), pairs(engine?.options)],
    [t("Context"), number(deployment.max_context || model?.context)],
    [t("Requests at once"), number(deployment.max_batch)],
    [t("KV cache"), Boolean(model?.has_plan) && !engine && size(deployment.cache_bytes)],
    [t("Speculative decoding"), deployment.draft],
    [t("Threads"), deployment.threads],
    [t("Unloads when idle for"), options.idle_after_s && duration(1000 * options.idle_after_s)],
    [t("Agent labels"), pairs(constraints.labels)],
    [t("Sites"), constraints.sites?.join(", ")],
  ];
  const set = rows.filter(([, value]) => (Array.isArray(value) ? value.length > 0 : value));
  return h(
    "section",
    { class: "card" },
    h("h2", null, t("Settings")),
    h(
      "dl",
      null,
      set.map(([label, value]) => h("div", null, h("dt", null, label), h("dd", null, value))),
    ),
  );
}

/** @param {State} state @param {Deployment} deployment */
function workers(state, { workers: all, asleep }) {
  const rows = [...all].sort((a, b) => Number(a.state === "ready") - Number(b.state === "ready"));
  const none = asleep ? t("It is asleep. The next request starts a worker.") : t("It has no workers.");
  const what = {
    title: t("Workers"),
    rows,
    words: (/** @type {Replica} */ row) => [row.worker, row.agent, row.state],
    empty: none,
  };
  /** @type {Column<Replica>} */
  const cards = all.some((one) => one.cards.length > 0) && [t("GPUs"), (row) => row.cards.join(", ") || muted("–")];
  return listing(state, what, workerColumns(state, cards));
}
