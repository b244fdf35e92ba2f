// @ts-check
// Follows a download, deploys its model, and waits for the first replica.
//
// The controller only downloads. This tab orders the deployment, also after its dialog has been closed, or
// the page has been loaded again.

import { Refusal, SLOW_MS, change, get, list, ordered } from "./api.js";
import { latest } from "./conflicts.js";
import { condition, listPauseMs } from "./deployments.js";
import { button, h, patch, told } from "./dom.js";
import { address } from "./examples.js";
import { deploymentHash, kindOf, playgroundHash } from "./kinds.js";
import { action, failure, muted, remark } from "./parts.js";
import { progress } from "./pull.js";
import { t } from "./text.js";
import { badge, cause } from "./views.js";

const POLL_MS = 1_000;
const STAGES = [t("Download the files"), t("Verify them"), t("Start the model")];
const [DOWNLOADING, VERIFYING, STARTING, DONE] = [0, 1, 2, 3];

/** Goes on with the launch that a reload has interrupted, if there is one. @param {State} state */
export function resumeLaunch(state) {
  if (!sessionStorage.launch) return;
  const { download, order } = JSON.parse(sessionStorage.launch);
  // A dialog that is never opened makes it report in a notice.
  new Launch(state, h("dialog"), download, order, () => {});
}

export class Launch {
  element = h("div", { class: "stack" });
  #stage = DOWNLOADING;
  /** @type {unknown} */
  #error;
  /** @type {Deployment | undefined} */
  #deployment;
  /** @type {string[]} What the controller said about the order. */
  #remarks = [];
  /** @type {Kind} */
  #kind = "chat";

  /**
   * @param {State} state
   * @param {HTMLDialogElement} dialog
   * @param {Download} download As the controller began it.
   * @param {Fields | undefined} order The deployment's settings. Without them, the model only goes into the library.
   * @param {() => void} back
   */
  constructor(state, dialog, download, order, back) {
    this.state = state;
    this.dialog = dialog;
    this.download = download;
    this.order = order;
    this.back = back;
    this.#draw();
    this.#run();
  }

  async #run() {
    const { name } = this.download;
    try {
      if (this.order) {
        await this.#deployOnceDownloaded();
        await this.#awaitReplica();
      } else {
        await this.#awaitFiles();
      }
      this.#stage = DONE;
      const link = h("a", { href: deploymentHash(name) }, t("{0} is deployed.", name));
      if (!this.dialog.open) this.state.notify(this.order ? link : t("{0} is in the library.", name));
    } catch (error) {
      this.#error = error;
      if (!this.dialog.open) this.state.notify([`${name}: `, told(error)], true);
    }
    this.#draw();
    // The buttons that had the focus are gone.
    this.element.querySelector("a")?.focus();
  }

  async #deployOnceDownloaded() {
    const stored = JSON.stringify({ download: this.download, order: this.order });
    sessionStorage.launch = stored;
    try {
      await this.#awaitFiles();
      await this.#deploy();
    } finally {
      if (sessionStorage.launch === stored) sessionStorage.removeItem("launch");
    }
  }

  async #awaitFiles() {
    while (this.download.state !== "finished") {
      const { state, error, name } = this.download;
      if (state === "cancelled") throw new Error(t("The download was stopped. Begin it again to resume."));
      if (error) throw new Refusal(400, error, null);
      this.#stage = state === "checking" ? VERIFYING : DOWNLOADING;
      this.#draw();

      /** @type {{download: Download | null}} */
      const { download } = await poll(() => get("download"), POLL_MS);
      if (download?.name !== name) {
        throw new Error(t("The controller no longer has this download. Begin it again to resume."));
      }
      this.download = download;
    }
  }

  async #deploy() {
    const { name } = this.download;
    this.#stage = STARTING;
    this.#draw();
    // The same call creates and changes.
    if (await latest("deployments", "name", name)) {
      throw new Error(t("{0} exists already. Choose another name, or edit it.", name));
    }
    /** @type {Deployment} */
    const deployment = await ordered.change("POST", "deployments", { ...this.order, model: name }, SLOW_MS);
    this.#deployment = deployment;
    this.#remarks = [...(deployment.warnings ?? []), ...deployment.notes];
    /** @type {Model | undefined} */
    const model = await latest("models", "revision", deployment.revision);
    this.#kind = kindOf(model?.architecture);
  }

  async #awaitReplica() {
    const { name } = this.download;
    while (this.dialog.open && !this.#deployment?.ready) {
      this.#draw();
      /** @type {Deployment[]} */
      const all = await poll(() => list("deployments"), Math.max(POLL_MS, listPauseMs(this.state) / 4));
      this.#deployment = all.find((one) => one.name === name);
      if (!this.#deployment) throw new Error(t("{0} was removed meanwhile.", name));
    }
  }

  #draw() {
    const { name } = this.download;
    const isRunning = !this.#error && this.#stage < DONE;
    const stages = STAGES.slice(0, this.order ? DONE : STARTING).map((title, stage) => {
      const phase = stage < this.#stage ? "done" : stage > this.#stage ? "waiting" : this.#error ? "failed" : "running";
      return h("li", { class: phase }, h("b", null, title), stage === this.#stage && this.#detail());
    });
    const outcome = this.order ? t("{0} is ready.", name) : t("{0} is in the library.", name);
    const hint = this.order
      ? t(
          "You can close this dialog. If you close the tab, the download goes on, but you must then deploy the model under Models.",
        )
      : t("The download goes on if you close this page.");
    patch(
      this.element,
      h("ol", { class: "stages" }, stages),
      h(
        "div",
        { role: "status" },
        this.#stage === DONE && h("div", { class: "verdict stack" }, h("b", null, outcome), this.order && address()),
      ),
      h("div", { class: "muted" }, this.#remarks.map(remark)),
      failure(this.#error),
      muted(isRunning && this.#stage < STARTING && hint),
      h("div", { class: "row end", "data-about": `${this.#stage} ${isRunning}` }, this.#buttons(isRunning)),
    );
  }

  #detail() {
    if (this.#stage < STARTING) return this.download.total > 0 && progress(this.download);
    if (!this.#deployment) return null;
    const { blocked, unmet, workers } = this.#deployment;
    const why = blocked || unmet || workers.find((one) => one.detail)?.detail;
    return h("div", { class: "row" }, badge(condition(this.#deployment)), why && muted(cause(why)));
  }

  /** @param {boolean} isRunning */
  #buttons(isRunning) {
    const { name } = this.download;
    const close = () => this.dialog.close();
    /** @param {string} label @param {string} href @param {boolean} isMain */
    const link = (label, href, isMain) =>
      h("a", { class: isMain ? "button primary" : "button", href, onclick: close }, label);
    if (this.#deployment) {
      return [
        this.#stage === DONE && link(t("Try it"), playgroundHash(this.#kind, name), true),
        link(t("Open its page"), deploymentHash(name), false),
      ];
    }
    if (this.#stage >= STARTING) return !isRunning && link(t("Open the library"), "#models?tab=library", true);
    if (!isRunning) return button(t("Back"), this.back);
    return this.#stage === DOWNLOADING && action(this.state, t("Stop"), () => change("DELETE", "download"));
  }
}

/**
 * Pauses, and then reads. A lost connection must not end a download of hours, so only a refusal counts as a failure.
 * @template Value
 * @param {() => Promise<Value>} read
 * @param {number} pauseMs
 */
async function poll(read, pauseMs) {
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
    try {
      return await read();
    } catch (error) {
      if (error instanceof Refusal && error.status < 500) throw error;
    }
  }
}
