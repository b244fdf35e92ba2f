// @ts-check
// Deployments as rows: their state in one word, and the buttons that try and change them.

import { list } from "./api.js";
import { dependentsOfDeployment } from "./dependents.js";
import { deploy, deployOffer } from "./deploy.js";
import { button, h } from "./dom.js";
import { showExamples } from "./examples.js";
import { KINDS, deploymentHash, kindOf, playgroundHash } from "./kinds.js";
import { Loaded, action, muted } from "./parts.js";
import { scale, start, stop } from "./scaling.js";
import { latency, number, t } from "./text.js";
import { badge, cause, meter, table } from "./views.js";

/** The list of deployments names every worker, so a large cluster reads it less often. */
const PAUSE_MS_PER_WORKER = 20;
const MAX_PAUSE_MS = 60_000;
const STARTING = ["assigned", "fetching", "loading"];

/** How long to wait before the list of deployments is read again. @param {State} state */
export const listPauseMs = ({ site }) => Math.min(MAX_PAUSE_MS, PAUSE_MS_PER_WORKER * site.counts.workers[1]);

/** The deployments with their settings, which the overview's rows lack. @param {State} state */
export function watchDeployments(state) {
  let loadedMs = 0;
  /** @type {Loaded<Deployment[]>} */
  const data = new Loaded(() => {
    loadedMs = performance.now();
    return list("deployments");
  }, state.redraw);
  function poll() {
    if (data.error || performance.now() - loadedMs >= listPauseMs(state)) data.poll();
  }
  return { data, poll };
}

/** The replicas that should run now. @param {Deployment} deployment */
export const desired = ({ asleep, scaling, wanted }) => (asleep ? 0 : (scaling?.replicas ?? wanted));

/** The replicas with old settings that serve in place of missing ones. @param {Deployment} deployment */
export function servingOutdated(deployment) {
  const serving = deployment.workers.filter((one) => one.outdated && !one.retiring && one.state === "ready");
  return Math.min(serving.length, Math.max(0, desired(deployment) - deployment.ready));
}

/** @param {number} count */
const outdatedNote = (count) => count > 0 && muted(t("Outdated: {0}", number(count)));

/** A deployment's state in one word. @param {Deployment} deployment */
export function condition(deployment) {
  const { ready, asleep, blocked, workers } = deployment;
  if (desired(deployment) === 0) return asleep ? "asleep" : "stopped";
  if (ready >= desired(deployment)) return "ready";
  if (servingOutdated(deployment) > 0) return "updating";
  if (ready > 0) return "partly ready";
  return !blocked && workers.every((one) => STARTING.includes(one.state)) ? "starting" : "unavailable";
}

/**
 * The same for a row of the overview, which is newer than `deployment` but says less.
 * @param {DeploymentRow} row @param {Deployment} [deployment]
 */
function rowCondition({ ready, serving_outdated, wanted, asleep, detail }, deployment) {
  if (deployment?.ready === ready && desired(deployment) === wanted) return condition(deployment);
  if (wanted === 0) return asleep ? "asleep" : "stopped";
  if (serving_outdated) return "updating";
  if (ready > 0) return ready >= wanted ? "ready" : "partly ready";
  return !detail || STARTING.some((state) => detail.includes(`: ${state}`)) ? "starting" : "unavailable";
}

/** @param {DeploymentRow} row */
export const isStoppedRow = (row) => rowCondition(row) === "stopped";

/** How many missing replicas are only starting, and have not had to restart. @param {Site} site */
export function startingReplicas({ deployments, workers }) {
  const starting = workers.rows.filter((one) => STARTING.includes(one.state) && one.restarts === 0);
  /** @param {DeploymentRow} row */
  function count({ name, wanted, ready, serving_outdated = 0, detail }) {
    const missing = Math.max(0, wanted - ready - serving_outdated);
    // Without a detail, the replicas are about to be placed.
    return detail ? Math.min(missing, starting.filter((one) => one.worker.startsWith(`${name}.`)).length) : missing;
  }
  return deployments.rows.reduce((sum, row) => sum + count(row), 0);
}

/** @param {Deployment} deployment */
export function device({ device, split }) {
  const name = device === "cpu" ? "CPU" : `GPU (${device})`;
  return split > 1 ? `${split} × ${name}` : name;
}

/** An external engine chooses its own. @param {Deployment} deployment */
export const precision = ({ engine, quant }) => (engine ? t("set by {0}", engine.name) : quant);

/** @param {Kind} kind @param {string} name @param {string} look */
export const tryLink = (kind, name, look) =>
  h("a", { class: `button ${look}`, href: playgroundHash(kind, name) }, t("Try it"));

/** It takes the place of `tryLink`. @param {State} state @param {string} name @param {() => unknown} [started] */
export const startButton = (state, name, started) =>
  deployOffer(state, t("Start"), () => start(state, name, started), t("Allow changes and start"));

/** @param {State} state @param {DeploymentRow} row @param {() => unknown} [started] */
const tryOrStart = (state, row, started) =>
  isStoppedRow(row) ? startButton(state, row.name, started) : tryLink(kindOf(row.architecture), row.name, "");

/** The overview's table. @param {State} state @param {DeploymentRow[]} rows */
export const briefTable = (state, rows) =>
  table(t("Models"), { rows }, [
    [t("Name"), (row) => nameLink(row.name), "wrap"],
    [t("Task"), (row) => KINDS[kindOf(row.architecture)].title],
    [t("State"), (row) => badge(rowCondition(row))],
    [t("Replicas ready"), replicas],
    [t("First token, p95"), (row) => latency(row.p95_ms), "number"],
    [
      t("Actions"),
      (row) => [button(t("View code"), () => showExamples(kindOf(row.architecture), row.name)), tryOrStart(state, row)],
      "actions few",
    ],
  ]);

/** @param {State} state @param {Loaded<Deployment[]>} data */
export function deploymentTable(state, data) {
  const byName = new Map(data.value?.map((one) => [one.name, one]));
  /** @param {DeploymentRow} row @param {(deployment: Deployment) => Child} draw */
  function setting(row, draw) {
    const deployment = byName.get(row.name);
    return deployment && draw(deployment);
  }
  return table(
    t("Deployments"),
    state.site.deployments,
    [
      [
        t("Name"),
        (row) => [
          nameLink(row.name),
          muted([KINDS[kindOf(row.architecture)].title, row.architecture].filter(Boolean).join(" · ")),
          setting(row, ({ aliases }) => aliases.length > 0 && muted(t("Aliases: {0}", aliases.join(", ")))),
        ],
        "wrap",
      ],
      [
        t("State"),
        (row) => [badge(rowCondition(row, byName.get(row.name))), row.detail && muted(cause(row.detail))],
        "wrap",
      ],
      [t("Replicas ready"), (row) => [replicas(row), setting(row, (one) => one.scaling && muted(t("autoscaling")))]],
      [t("Device"), (row) => setting(row, (one) => [device(one), muted(precision(one))])],
      [t("Queued"), (row) => number(row.queued), "number"],
      [t("First token, p95"), (row) => latency(row.p95_ms), "number"],
      [
        t("Actions"),
        (row) => [
          tryOrStart(state, row, data.reload),
          state.may("system") && changeButtons(state, row.name, isStoppedRow(row), data.reload),
        ],
        "actions few",
      ],
    ],
    state.find.trim() ? undefined : t("No model is deployed yet."),
  );
}

/** @param {State} state @param {string} name @param {boolean} isStopped @param {() => unknown} changed */
export function changeButtons(state, name, isStopped, changed) {
  /** @param {string} label @param {(deployment: Deployment, dependents: HTMLElement) => unknown} open */
  const dialogButton = (label, open) =>
    action(state, label, async () => {
      /** @type {Deployment[]} */
      const all = await list("deployments");
      const found = all.find((one) => one.name === name);
      if (!found) throw new Error(t("{0} was removed meanwhile.", name));
      await open(found, await dependentsOfDeployment(found));
    });
  return [
    dialogButton(t("Scale"), (found, dependents) => scale(state, found, dependents, changed)),
    dialogButton(t("Edit"), async (found, dependents) => deploy(state, await list("models"), found, changed, dependents)),
    !isStopped && dialogButton(t("Stop"), (_, dependents) => stop(state, name, dependents, changed)),
  ];
}

/** @param {string} name */
const nameLink = (name) => h("a", { class: "name", href: deploymentHash(name) }, name);

/** @param {DeploymentRow} row */
function replicas({ ready, serving_outdated = 0, wanted }) {
  const serving = ready + serving_outdated;
  return [meter(serving, wanted, `${serving} / ${wanted}`), outdatedNote(serving_outdated)];
}
