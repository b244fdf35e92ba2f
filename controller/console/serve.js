// @ts-check
// One dialog from a model's name to a served model: choose it, see whether it fits, and follow its progress.

import { change, consult, list } from "./api.js";
import { HOST_SHARE, catalogue, namesake, whereIs } from "./catalogue.js";
import { latest } from "./conflicts.js";
import { deploy, deployOffer, fitTable } from "./deploy.js";
import { button, form, h, modal, patch, told } from "./dom.js";
import { amount, choice, filled, grid, more, text } from "./forms.js";
import { deploymentHash } from "./kinds.js";
import { Launch } from "./launch.js";
import { failure, loading, lock, muted } from "./parts.js";
import { importSettings } from "./pull.js";
import { number, size, t } from "./text.js";
import { badge, cause } from "./views.js";

/** @typedef {{bytes: number, plan: Plan | null, unusable_gpus?: string[]}} Sizing */

/** The controller tries a silent hub several times. */
const HUB_MS = 600_000;
const MAX_ADDRESS_LENGTH = 500;
/** The controller's limit. */
const MAX_REPLICAS = 1_000;
const HUBS = [
  ["huggingface", "Hugging Face"],
  ["modelscope", "ModelScope"],
];
/** The first on which a model fits is the default. */
const DEVICES = [
  ["cuda", "GPU"],
  ["cpu", "CPU"],
];

/** @param {State} state */
export function serve(state) {
  const body = h("div", { class: "widest" });
  const dialog = modal(t("Deploy a model"), body);
  const close = () => dialog.close();

  /** @param {string} title @param {HTMLElement} step */
  function show(title, step) {
    const heading = h("h2", { tabindex: -1 }, title);
    const dismiss = button("✕", close, { class: "quiet", "aria-label": t("Close") });
    body.className = step === choosing ? "stack widest" : "stack wide";
    body.replaceChildren(h("div", { class: "row spread heading" }, heading, dismiss), step);
    heading.focus();
  }
  const back = () => show(t("Deploy a model"), choosing);
  const choosing = chooser(state, close, (source, sizing, present) => {
    const title = t("Deploy {0}", repository(source));
    /** @param {Download} download @param {Fields} [order] */
    const follow = (download, order) => show(title, new Launch(state, dialog, download, order, back).element);
    show(title, review(state, source, sizing, present, { back, follow }));
  });
  back();
}

/** `OWNER/NAME`, also if the address of its page was pasted. @param {Fields} source */
const repository = ({ model }) =>
  /^(?:(?:https?:\/\/)?[^/]+\.[^/]+\/)?(?:models\/)?([^/]+\/[^/?#]+)/.exec(`${model}`)?.[1] ?? `${model}`;

/**
 * Offers the library's model of this name in place of a download.
 * @param {State} state @param {Model[]} models @param {string} id @param {() => void} close
 */
function presentOffer(state, models, id, close) {
  const model = namesake(models, id);
  if (!model) return null;
  const [deployment] = model.deployments;
  const { revision } = model;
  function deployIt() {
    close();
    deploy(state, models, { revision });
  }
  return h(
    "div",
    { class: "present row spread" },
    h("div", null, h("b", null, whereIs(model)), muted(t("Only the name was compared. It may be another model."))),
    deployment
      ? h("a", { class: "button", href: deploymentHash(deployment), onclick: close }, t("Open its page"))
      : deployOffer(state, t("Deploy from the library"), deployIt),
  );
}

/**
 * The first step: a name or an address, or a model of the catalogue.
 * @param {State} state
 * @param {() => void} close
 * @param {(source: Fields, sizing: Sizing, present: Child) => void} chosen
 */
function chooser(state, close, chosen) {
  // A download needs no library, so its failure is no obstacle.
  /** @type {() => Promise<Model[]>} */
  const library = () => list("models").catch(() => []);
  const model = text(t("Model"), "", {
    required: true,
    maxlength: MAX_ADDRESS_LENGTH,
    placeholder: "Qwen/Qwen3-8B",
    hint: t("OWNER/NAME, OWNER/NAME:Q8_0 for GGUF, or the address of the model's page"),
  });
  const from = choice(t("Hub"), HUBS);
  const rare = { revision: text(t("Branch, tag or commit")), ...importSettings() };
  const [status, error] = [h("div", { role: "status" }), failure("")];
  const alternative = h("div");

  // Only the latest question counts, so nobody has to wait for a hub that does not respond.
  let round = 0;
  async function check() {
    const mine = ++round;
    const source = filled({ model, from, ...rare });
    error.replaceChildren();
    patch(status, loading(t("Reading the model's description from the hub…")));
    const models = await library();
    if (mine !== round) return;
    const present = () => presentOffer(state, models, repository(source), close);
    patch(alternative, present());
    status.scrollIntoView({ block: "nearest" });
    try {
      const sizing = await consult("download/plan", source, HUB_MS);
      if (mine === round) chosen(source, sizing, present());
    } catch (refusal) {
      if (mine !== round) return;
      error.replaceChildren(told(refusal));
      patch(alternative, present() ?? h("a", { href: "#models?tab=library", onclick: close }, t("Open the library")));
    }
    if (mine === round) status.replaceChildren();
  }
  /** @param {string} id */
  function pick(id) {
    model.input.value = id;
    check();
  }
  return h(
    "div",
    { class: "stack" },
    form(
      null,
      check,
      h("div", { class: "source" }, model.element, from.element, h("button", { class: "primary" }, t("Check"))),
      more(rare),
      alternative,
      status,
      error,
    ),
    catalogue(library(), pick),
    muted(
      t(
        "Controller {0} must be able to reach the hub or a mirror. If it cannot, copy the model's files there, and import them.",
        state.site.node,
      ),
    ),
  );
}

/**
 * The second step: the fit and the few settings that a first deployment needs. Nothing large is downloaded yet.
 * @param {State} state
 * @param {Fields} source
 * @param {Sizing} sizing
 * @param {Child} present The offer of a model that is already in the library.
 * @param {{back: () => void, follow: (download: Download, order?: Fields) => void}} steps
 */
function review(state, source, { bytes, plan, unusable_gpus = [] }, present, { back, follow }) {
  const layouts = fittingLayouts(plan);
  let mayFit = true;
  const name = text(t("Name"), "", { placeholder: t("as on the hub"), hint: t("Requests name this as their model") });
  const devices = DEVICES.filter(([id]) => layouts.some((one) => one.device === id));
  const device = choice(t("Device"), devices, undefined, { onchange: draw });
  const quant = choice(t("Precision"), [], undefined, { onchange: draw });
  const replicas = amount(t("Replicas"), 1, { required: true, min: 1, max: MAX_REPLICAS, oninput: draw });
  /** @type {Record<string, Setting>} */
  const settings = layouts.length > 0 ? { replicas, device, quant } : { replicas };
  const fit = h("div");
  function draw() {
    const here = layouts.filter((one) => one.device === device.read());
    quant.offer([["", t("automatic")], ...new Set(here.map((one) => one.quant))]);
    const allowed = here.filter((one) => !quant.read() || one.quant === quant.read());
    const chosen = allowed.find((one) => one.default) ?? allowed.at(0);
    const wanted = replicas.read() ?? 1;
    const most = Math.max(1, ...allowed.map((one) => mostReplicas(state.site, one)));
    mayFit = !plan || (Boolean(chosen) && wanted <= most);
    patch(fit, plan && fitSummary(chosen, wanted, most));
    drawButtons();
  }
  const [buttons, error] = [h("div", { class: "row end" }), failure("")];

  let isBusy = false;
  /** @param {boolean} deploys */
  async function begin(deploys) {
    if (isBusy || !state.may("system") || (deploys && !mayFit)) return;
    isBusy = true;
    error.replaceChildren();
    drawButtons();
    try {
      // The controller derives the name. This guess only spares a download that would end in a conflict.
      const expected = name.read() || repository(source).split("/").at(-1) || "";
      if (deploys && (await latest("deployments", "name", expected))) {
        throw new Error(t("{0} exists already. Choose another name, or edit it.", expected));
      }
      const { download } = await change("POST", "download", { ...source, ...filled({ name }) });
      follow(download, deploys ? { ...filled(settings), engine: source.engine } : undefined);
    } catch (refusal) {
      error.replaceChildren(told(refusal));
    }
    isBusy = false;
    drawButtons();
  }

  function drawButtons() {
    const isLocked = !state.may("system");
    patch(
      buttons,
      h("div", { class: "row first" }, isLocked && lock(state, "system", drawButtons)),
      button(t("Back"), back),
      button(t("Download only"), () => begin(false), { disabled: isLocked }),
      h("button", { class: "primary", disabled: isLocked || !mayFit, "aria-busy": isBusy && "true" }, t("Deploy")),
    );
  }
  draw();

  const volume = present
    ? t("The hub's files have {0}. Those that are already here are not downloaded again.", size(bytes))
    : t("The download has {0}.", size(bytes));
  return form(
    null,
    () => begin(true),
    present,
    h("div", { class: "verdict stack" }, fit, muted(volume)),
    unusable_gpus.map((why) => h("p", { class: "warning" }, cause(why))),
    plan
      ? h("details", { open: !mayFit }, h("summary", null, t("The fit in each precision")), fitTable(plan, bytes))
      : fitTable(plan, bytes),
    grid({ name, ...settings }),
    muted(t("The audit trail records this with your key or account.")),
    error,
    buttons,
  );
}

/** @param {Plan | null} plan */
function fittingLayouts(plan) {
  return (plan?.servers ?? []).flatMap((server) =>
    server.layouts
      .filter((one) => one.fits)
      .map((one) => ({ ...server, ...one, device: server.gpus > 0 ? "cuda" : "cpu" })),
  );
}

/**
 * An upper bound, so that nothing that fits is refused: a plan does not say how many servers of a kind there are, nor
 * how small a KV cache may be.
 * @param {Site} site @param {Hardware & Layout} layout
 */
function mostReplicas({ counts }, { gpus, memory_bytes, split, weight_bytes, step_bytes }) {
  const fitting = (/** @type {number} */ bytes) => Math.floor(bytes / (weight_bytes + step_bytes));
  if (gpus === 0) return counts.agents[0] * fitting(HOST_SHARE * memory_bytes);
  return Math.floor((counts.gpus[1] * fitting(memory_bytes)) / split);
}

/** @param {(Hardware & Layout) | undefined} layout @param {number} replicas @param {number} most */
function fitSummary(layout, replicas, most) {
  const refusal = (/** @type {string} */ advice) => h("div", { class: "row" }, badge("too large"), advice);
  if (!layout) return refusal(t("Choose a smaller model, or add an agent."));
  if (replicas > most) {
    return refusal(t("{0} replicas do not fit. There is memory for {1} at most.", replicas, most));
  }
  const hardware = layout.gpus > 0 ? `${layout.split} × ${layout.name}` : layout.name;
  const words = t(
    "On {0}, in {1} precision, with a context of {2} tokens",
    hardware,
    layout.quant,
    number(layout.context),
  );
  return [
    h("div", { class: "row" }, badge(replicas > 1 ? "one replica fits" : "fits"), h("b", null, words)),
    replicas > 1 && muted(t("Whether all {0} fit is known only after the download.", replicas)),
  ];
}
