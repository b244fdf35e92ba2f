// @ts-check
// The dialogs that deploy a model or change a deployment, and the table of what fits.

import { SLOW_MS, change, get } from "./api.js";
import { latest, refuseConflict } from "./conflicts.js";
import { shownWhile } from "./dependents.js";
import { button, confirm, h, told } from "./dom.js";
import { amount, changed, choice, converted, grid, more, names, pairs, text } from "./forms.js";
import { deploymentHash } from "./kinds.js";
import { failure, muted, panel, remark } from "./parts.js";
import { number, size, t } from "./text.js";
import { badge, table } from "./views.js";

const PRECISIONS = ["native", "f32", "f16", "int16", "int8", "int4-experts", "int4"];
const MIB = 2 ** 20;
/** A form is checked once its user has stopped typing for this long. */
const PAUSE_MS = 300;

/**
 * @param {State} state
 * @param {Model[]} models
 * @param {Partial<Deployment>} was Has no name if it is new.
 * @param {() => unknown} [ended]
 * @param {HTMLElement} [dependents] Names what depends on the deployment.
 */
export function deploy(state, models, was, ended, dependents) {
  const revisions = models.map((one) => [one.revision, `${one.name} (${one.revision.slice(0, 6)})`]);
  const model = choice(t("Model"), revisions, was.revision, { disabled: !was.name });
  const chosen = () => models[model.input.selectedIndex];
  const name = text(t("Name"), was.name ?? chosen().name, {
    required: true,
    disabled: Boolean(was.name),
    hint: t("Requests name this as their model"),
  });

  const automatic = { placeholder: t("automatic"), min: 1, required: Boolean(was.name) };
  const device = was.device ?? (state.site.counts.gpus[0] > 0 && chosen().has_plan ? "cuda" : "cpu");
  const context = amount(t("Context"), was.max_context || null, { placeholder: t("the model's own") });
  const basic = {
    replicas: amount(t("Replicas"), was.wanted ?? 1, { required: true }),
    device: choice(t("Device"), [...new Set(["cpu", "cuda", "wgpu", device])], device),
    quant: choice(
      t("Precision"),
      was.quant ? [...new Set([...PRECISIONS, was.quant])] : [["", t("automatic")], ...PRECISIONS],
      was.quant,
    ),
    max_context: converted(context, Number),
  };
  const cache = amount(t("KV cache (MiB)"), was.cache_bytes && Math.round(was.cache_bytes / MIB), automatic);
  const draft = text(t("Speculative decoding"), was.draft, {
    placeholder: was.name ? t("none") : t("automatic"),
    offers: ["ngram", "mtp", "none", ...new Set(models.filter((one) => one.has_plan).map((one) => one.name))],
  });
  const roundings = [
    ["calibrated", t("calibrated")],
    ["plain", t("not calibrated")],
  ];
  const rare = {
    rounding: choice(
      t("Rounding to 4 bits"),
      was.rounding ? roundings : [["", t("automatic")], ...roundings],
      was.rounding,
    ),
    max_batch: amount(t("Requests at once"), was.max_batch, automatic),
    split: amount(t("GPUs or processes per replica"), was.split, automatic),
    threads: converted(amount(t("Threads"), was.threads || undefined, { ...automatic, required: false }), Number),
    cache_bytes: converted(cache, (mib) => mib && mib * MIB),
    idle_after_s: converted(
      amount(t("Unload when idle for (s)"), was.options?.idle_after_s, { placeholder: t("never") }),
      Number,
    ),
    draft: converted(draft, (word) => word || (was.name && "none")),
    engine: text(t("Engine"), was.name && (was.engine?.name ?? "izar"), { ...automatic, min: null }),
    nodes: amount(t("Servers per replica"), was.engine?.nodes, { placeholder: 1, min: 1 }),
    engine_options: pairs(t("Engine options"), was.engine?.options, {
      placeholder: "gpu-memory-utilization=0.92",
      hint: t("Flags of an external engine, one NAME=VALUE on each line"),
    }),
  };
  const placement = {
    labels: pairs(t("Only on agents with these labels"), was.constraints?.labels, { rows: 2, placeholder: "rack=r1" }),
    ...(state.site.partner && {
      sites: converted(names(t("Sites"), was.constraints?.sites, { placeholder: t("all") }), (all) => all ?? []),
    }),
  };
  const isExternal = () => !["", "izar"].includes(rare.engine.read());
  function readOrder() {
    const order = {
      ...(!was.name && { device }),
      ...changed({ ...basic, ...rare }),
      // Another engine would start without the options that the form still shows.
      ...(rare.engine.isChanged() && isExternal() && { engine_options: rare.engine_options.read() }),
      constraints: changed(placement),
      model: model.read(),
      name: name.read(),
    };
    // The built-in engine refuses even an empty list.
    if (rare.engine.read() === "izar" && Object.keys(rare.engine_options.read()).length === 0)
      delete order.engine_options;
    return order;
  }
  const controls = [grid({ model, name, ...basic }), more({ ...rare, ...placement })];
  const endsService = () => model.isChanged() || (basic.replicas.isChanged() && basic.replicas.read() === 0);

  confirm(
    {
      title: was.name ? t("Edit {0}", was.name) : t("Deploy {0}", chosen().name),
      verb: was.name ? t("Save") : t("Deploy"),
      fields: [controls, dependents && shownWhile(dependents, controls, endsService), verdictOn(readOrder, controls)],
      wide: true,
    },
    async () => {
      const current = await latest("deployments", "name", name.read());
      const order = readOrder();
      if (was.name) {
        refuseConflict(asFields(was), current && asFields(current), changed({ model, ...basic, ...rare, ...placement }));
        // Every order names a model, so it could undo a rollback.
        if (!model.isChanged()) order.model = current.revision;
      } else if (current) {
        // The same call creates and changes.
        throw new Error(t("{0} exists already. Choose another name, or edit it.", name.read()));
      }
      const deployed = await change("POST", "deployments", order, SLOW_MS);
      if (!was.name) state.visit(deploymentHash(deployed.name));
      await report(state, deployed);
      await ended?.();
    },
  );
}

/**
 * A button that leads to `open`. While the console is read-only, it says that it also allows changes.
 * @param {State} state @param {string} label @param {() => void} open
 */
export function deployOffer(state, label, open, lockedLabel = t("Allow changes and deploy")) {
  function press() {
    if (!state.allowsChanges) state.toggleChanges();
    open();
  }
  return state.roles.includes("system") && button(state.allowsChanges ? label : lockedLabel, press);
}

/**
 * A deployment's settings, under the names of the form's controls.
 * @param {Partial<Deployment>} deployment
 */
const asFields = ({ revision, wanted, engine, options, constraints, ...rest }) => ({
  ...rest,
  ...options,
  ...constraints,
  model: revision,
  replicas: wanted,
  engine: engine?.name,
  nodes: engine?.nodes,
  engine_options: engine?.options,
});

/**
 * Says whether the order in a form fits beside what runs now.
 * @param {() => Fields} readOrder
 * @param {HTMLElement[]} controls
 */
function verdictOn(readOrder, controls) {
  // A refusal replaces the last verdict, which was about another order.
  const refused = (/** @type {unknown} */ error) => h("div", { class: "error" }, told(error));
  const load = () => get("deployment-plan", SLOW_MS, readOrder()).then(verdict, refused);
  const { element, reload } = panel(load, (drawn) => drawn);
  let timer = 0;
  for (const control of controls) {
    control.addEventListener("input", () => {
      clearTimeout(timer);
      timer = setTimeout(() => element.isConnected && reload(), PAUSE_MS);
    });
  }
  return h("div", { class: "verdict", "aria-live": "polite" }, element);
}

/** @param {Deployment & {fits: boolean | null, least_bytes: number | null}} plan */
function verdict({ fits, least_bytes, quant, split, blocked, notes, warnings = [] }) {
  return [
    fits === true && h("div", null, badge("fits"), " ", t("Every replica has a place.")),
    fits === false && h("div", { class: "error" }, t("It does not fit with these settings.")),
    fits === null && muted(t("This controller cannot tell whether it fits.")),
    least_bytes !== null && muted(t("In {0}, a replica needs at least {1} × {2}.", quant, split, size(least_bytes))),
    blocked && remark(blocked),
    warnings.map((warning) => h("div", { class: "error" }, remark(warning))),
    notes.map(remark),
  ];
}

/**
 * Where a model of the library fits.
 * @param {() => Model} chosen
 */
export function fitOf(chosen) {
  /** @returns {Promise<Plan | null>} */
  const load = async () => (chosen().has_plan ? get(`models/${chosen().revision}/plan`, SLOW_MS) : null);
  return panel(load, (plan) => fitTable(plan, chosen().bytes));
}

/** @param {Plan | null} plan @param {number} bytes The size of the model's files. */
export function fitTable(plan, bytes) {
  if (!plan) return muted(t("Its weights need about as much memory as its files, {0}.", size(bytes)));
  const rows = plan.servers.flatMap((server) => server.layouts.map((layout) => ({ ...server, ...layout })));
  return [
    !rows.some((row) => row.fits) && failure(t("It fits on no connected agent.")),
    table(t("On an otherwise empty server"), { rows }, [
      [t("Hardware"), (row) => `${row.gpus ? `${row.split} × ` : ""}${row.name}, ${size(row.memory_bytes)}`, "wrap"],
      [t("Precision"), (row) => (row.default ? h("b", null, t("{0} (default)", row.quant)) : row.quant)],
      [t("Result"), (row) => badge(row.fits ? "fits" : "too large")],
      [t("Weights"), (row) => size(row.weight_bytes), "number"],
      [t("Context"), (row) => number(row.context), "number"],
      [t("Requests"), (row) => number(row.requests), "number"],
    ]),
    muted(t("Requests: how many of {0} tokens the cache holds at once.", number(plan.request_tokens))),
  ];
}

/** @param {State} state @param {Deployment} deployed */
export function report(state, { name, notes, blocked, warnings = [] }) {
  const unplaced = blocked && h("div", null, t("Not every replica has a place."), remark(blocked));
  const remarks = [...warnings, ...notes].map(remark);
  state.notify([t("Saved {0}.", name), unplaced, remarks], Boolean(blocked) || warnings.length > 0);
  return state.refresh();
}
