// @ts-check
// A deployment's number of replicas, and the bounds within which it follows the load.

import { change } from "./api.js";
import { latest, refuseConflict } from "./conflicts.js";
import { shownWhile } from "./dependents.js";
import { report } from "./deploy.js";
import { confirm, h } from "./dom.js";
import { amount, changed, converted, grid, more } from "./forms.js";
import { muted, remark } from "./parts.js";
import { date, number, t } from "./text.js";
import { table } from "./views.js";

/** @param {State} state @param {string} name @param {HTMLElement} dependents @param {() => unknown} ended */
export function stop(state, name, dependents, ended) {
  const question = {
    title: t("Stop {0}?", name),
    effect: t("Requests for it will fail until you start it again. It keeps its settings, and frees its memory."),
    fields: dependents,
    verb: t("Stop"),
    danger: true,
  };
  confirm(question, () => setReplicas(state, name, 0, ended));
}

/** @param {State} state @param {string} name @param {() => unknown} [ended] */
export function start(state, name, ended) {
  const replicas = amount(t("Replicas"), 1, { required: true, min: 1 });
  confirm({ title: t("Start {0}?", name), fields: replicas.element, verb: t("Start") }, () =>
    setReplicas(state, name, replicas.read(), ended),
  );
}

/** @param {State} state @param {string} name @param {number | null} replicas @param {() => unknown} [ended] */
async function setReplicas(state, name, replicas, ended) {
  await report(state, await change("PUT", `deployments/${encodeURIComponent(name)}/replicas`, { replicas }));
  await ended?.();
}

/** @param {State} state @param {Deployment} deployment @param {HTMLElement} dependents @param {() => unknown} ended */
export function scale(state, { name, wanted, options }, dependents, ended) {
  const replicas = amount(t("Replicas"), wanted, {
    required: true,
    hint: t("0 stops serving, but keeps the settings"),
  });
  const most = amount(t("Under load, up to"), options.max_replicas, {
    min: 1,
    hint: t("Empty keeps the number fixed"),
  });
  const max_replicas = converted(most, Number);
  const usual = { placeholder: t("default"), min: 1, max: 86_400 };
  const times = {
    scale_up_after_s: converted(amount(t("Add after waiting for (s)"), options.scale_up_after_s, usual), Number),
    scale_down_after_s: converted(amount(t("Drain when unneeded for (s)"), options.scale_down_after_s, usual), Number),
  };
  const path = `deployments/${encodeURIComponent(name)}`;
  const warning = shownWhile(dependents, [replicas.element], () => replicas.isChanged() && replicas.read() === 0);
  const fields = [grid({ replicas, max_replicas }), warning, more(times)];
  confirm({ title: t("Scale {0}", name), verb: t("Scale"), fields }, async () => {
    const current = await latest("deployments", "name", name);
    const bounds = changed({ max_replicas, ...times });
    const saving = { ...bounds, ...changed({ wanted: replicas }) };
    refuseConflict({ wanted, ...options }, current && { ...current, ...current.options }, saving);

    const count = replicas.isChanged() ? replicas.read() : current.wanted;
    const maximum = (most.isChanged() ? most.read() : current.options.max_replicas) ?? Infinity;
    if (count > maximum) throw new Error(t("The maximum is below the number of replicas."));
    const setBounds = () => Object.keys(bounds).length > 0 && change("PUT", `${path}/options`, bounds);
    // The bounds must not cross between the two calls.
    if (maximum >= current.wanted) await setBounds();
    const scaled = await change("PUT", `${path}/replicas`, { replicas: count });
    if (maximum < current.wanted) await setBounds();
    await report(state, scaled);
    await ended();
  });
}

/** @param {Deployment} deployment */
export function scalingTable({ scaling, wanted, options }) {
  if (!scaling) return null;
  return table(t("Scaling with the load"), { rows: [{ ...scaling, wanted, options }] }, [
    [t("Minimum"), (row) => number(row.wanted), "number"],
    [t("Now"), (row) => number(row.replicas), "number"],
    [t("Maximum"), (row) => number(row.options.max_replicas), "number"],
    [
      t("Last change"),
      ({ last }) => (last ? [`${last.from} → ${last.to}`, muted(date(last.at_ms))] : muted(t("none"))),
    ],
    [
      t("Reason"),
      ({ last, lacks_room }) => [
        last && remark(last.reason),
        lacks_room && h("div", { class: "warning" }, t("No server has room for another replica.")),
      ],
      "text",
    ],
  ]);
}
