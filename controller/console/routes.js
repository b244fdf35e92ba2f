// @ts-check
// Routes: where the requests for a name go, how each target fares, and their weights.

import { SLOW_MS, change, get } from "./api.js";
import { latest, refuseConflict } from "./conflicts.js";
import { dependentsOfAlias } from "./dependents.js";
import { button, confirm, h } from "./dom.js";
import { amount, changed, grid } from "./forms.js";
import { Loaded, action, listing, matching, muted, toolbar } from "./parts.js";
import { MAX_WEIGHT, editRoute } from "./route-editor.js";
import { latency, number, percent, t } from "./text.js";
import { badge, meter, table } from "./views.js";

/**
 * The routes and the aliases.
 * @returns {Promise<Route[]>}
 */
export const allRoutes = () => get("routes?stale=true", SLOW_MS);

/** @param {State} state @returns {Page} */
export function routes(state) {
  const data = new Loaded(allRoutes, state.redraw);

  /** @param {Route[]} all */
  function draw(all) {
    const found = matching(
      state,
      all.filter((one) => !one.is_alias),
      (one) => [one.name, ...one.traffic.map((row) => row.model)],
    );
    const aliases = all.filter((one) => one.is_alias);
    const empty = t("A route shares a name's requests among models, and falls back to others.");
    const create = action(state, t("New route"), () => editRoute(state), { class: "primary" });
    return [
      toolbar(state, "system", create),
      found.length === 0 && table(t("Routes"), { rows: [] }, [], state.find ? undefined : empty),
      found.slice(0, state.rows).map((route) => targets(state, route)),
      found.length > 0 &&
        h(
          "p",
          { class: "muted" },
          found.length > state.rows && [
            t("{0} of {1}. Use the filter to find the others.", state.rows, number(found.length)),
            " ",
          ],
          t("Figures are for this site's last ten minutes. A request is passed on if its model cannot take it."),
        ),
      aliases.length > 0 &&
        listing(state, { title: t("Aliases"), rows: aliases, words: (row) => [row.name, row.targets[0].deployment] }, [
          [t("Name"), (row) => row.name],
          [t("Deployment"), (row) => row.targets[0].deployment],
        ]),
    ];
  }
  return { live: () => data.show(draw), poll: data.poll };
}

/** @param {State} state @param {Route} route */
function targets(state, route) {
  const total = route.targets.reduce((sum, one) => sum + one.weight, 0);
  /** A model can be both a target and a fall-back. @param {RouteTraffic} row */
  function share({ model }) {
    if (route.targets.length === 0) return meter(1, 1, percent(1, 1));
    const target = route.targets.find((one) => one.deployment === model);
    const place = [...route.fallbacks, route.hosted].indexOf(model) + 1;
    return [
      target && meter(target.weight, total, percent(target.weight, total)),
      place > 0 && muted(t("fall-back {0}", place)),
    ];
  }
  const element = table(route.name, { rows: route.traffic }, [
    [t("Model"), (row) => row.model, "wrap"],
    [t("State"), (row) => badge(row.ready === null ? "hosted" : row.ready ? "ready" : "not ready")],
    [t("Share"), share],
    [t("Requests"), (row) => number(row.requests), "number"],
    [t("Errors"), (row) => h("span", { class: row.errors > 0 && "error" }, number(row.errors)), "number"],
    [t("Passed on"), (row) => number(row.passed_on), "number"],
    [t("First token, p50"), (row) => latency(row.first_token_p50_ms), "number"],
    [t("First token, p95"), (row) => latency(row.first_token_p95_ms), "number"],
  ]);
  if (state.may("system")) {
    const small = { class: "small" };
    const buttons = [
      route.targets.length > 1 && button(t("Change weights"), () => changeWeights(state, route), small),
      action(state, t("Edit"), () => editRoute(state, route), small),
      action(state, t("Remove"), () => remove(state, route), small),
    ];
    element.firstElementChild?.append(h("div", { class: "row" }, buttons));
  }
  return element;
}

/** @param {State} state @param {Route} route */
async function remove(state, { name }) {
  const question = {
    title: t("Remove {0}?", name),
    effect: t("Requests for this name will fail. Its models keep running."),
    fields: await dependentsOfAlias(name),
    verb: t("Remove"),
    danger: true,
  };
  confirm(question, async () => {
    await change("DELETE", `routes/${encodeURIComponent(name)}`);
    await state.refresh();
  });
}

/** @param {State} state @param {Route} route */
function changeWeights(state, { name, targets }) {
  const shares = h("p", { role: "status" });
  const options = { required: true, max: MAX_WEIGHT, oninput: preview };
  const weights = Object.fromEntries(
    targets.map((one) => [one.deployment, amount(one.deployment, one.weight, options)]),
  );
  function preview() {
    const all = Object.entries(weights);
    const total = all.reduce((sum, [, one]) => sum + Number(one.read()), 0);
    shares.textContent = all.map(([model, one]) => `${model}: ${percent(Number(one.read()), total)}`).join(" · ");
  }
  preview();
  const question = {
    title: t("Weights of {0}", name),
    effect: t("Some end users will get another model. Running answers keep theirs."),
    fields: [grid(weights), shares],
    verb: t("Save"),
  };
  confirm(question, async () => {
    const current = await latest("routes", "name", name);
    refuseConflict(weightsOf(targets), current && weightsOf(current.targets), changed(weights));
    await change("PUT", `routes/${encodeURIComponent(name)}/weights`, { weights: changed(weights) });
    state.notify(t("Saved {0}.", name));
    await state.refresh();
  });
}

/** @param {Route["targets"]} targets */
const weightsOf = (targets) => Object.fromEntries(targets.map((one) => [one.deployment, one.weight]));
