// @ts-check
// The scopes and quotas that keys and projects have in common: as a form, and in words.

import { list } from "./api.js";
import { h } from "./dom.js";
import { amount, changed, converted, grid, moment, names, several } from "./forms.js";
import { muted } from "./parts.js";
import { withImplied } from "./project-key.js";
import { allRoutes } from "./routes.js";
import { date, enumerate, number, t } from "./text.js";
import { meter } from "./views.js";

const OPERATIONS = ["chat", "completions", "embeddings", "models", "usage", "files", "search", "documents", "audio", "tuning"];

/**
 * With all boxes ticked, there is no restriction.
 * @param {string[] | null} [allowed]
 */
export function operations(allowed) {
  const boxes = several(t("Operations"), OPERATIONS, withImplied(allowed ?? OPERATIONS));
  boxes.element.append(h("small", null, t("“documents” opens unmasked originals. “files” includes it.")));
  return converted(boxes, (chosen) => {
    if (chosen.length === OPERATIONS.length) return null;
    // A name that another one includes is left out.
    return chosen.filter((one) => one !== "documents" || !chosen.includes("files"));
  });
}

/**
 * Where and until when it works.
 * @param {Partial<Policy>} policy
 */
export const validity = (policy) => ({
  networks: converted(
    names(t("Networks"), policy.networks, { placeholder: t("any"), hint: t("Such as 192.0.2.0/24") }),
    (all) => all && all.map((one) => (one.includes("/") ? one : `${one}/${one.includes(":") ? 128 : 32}`)),
  ),
  expires_ms: moment(t("Expires"), policy.expires_ms, { hint: t("In your time zone. Empty means never.") }),
});

/** @param {Project | Tenant} [was] */
export const budgetField = (was) =>
  amount(t("Tokens per month"), was?.tokens_per_month, { placeholder: t("unlimited") });

/**
 * @param {State} state
 * @param {Partial<Policy>} [policy]
 * @param {Record<string, Setting>} [others] Shown among the quotas, but not part of the policy.
 */
export function policyForm(state, policy = {}, others = {}) {
  const unlimited = { placeholder: t("unlimited") };
  const quotas = {
    tokens_per_day: amount(t("Tokens per day"), policy.tokens_per_day, unlimited),
    calls_per_day: amount(t("Calls per day"), policy.calls_per_day, unlimited),
    concurrent_requests: amount(t("Requests at once"), policy.concurrent_requests, { ...unlimited, min: 1 }),
    requests_per_second: amount(t("Requests per second"), policy.requests_per_second, { ...unlimited, min: 1 }),
    burst: amount(t("Burst"), policy.burst, { placeholder: t("one second's requests"), min: 1 }),
  };
  const offers = state.site.deployments.rows.map((one) => one.name);
  const scopes = {
    ...(!isPending(policy) && { operations: operations(policy.operations) }),
    models: names(t("Models"), policy.models, { placeholder: t("any"), offers, hint: t("Separated by commas") }),
    ...validity(policy),
  };
  return {
    fields: [h("h3", null, t("Quota")), grid({ ...others, ...quotas }), h("h3", null, t("Scope")), grid(scopes)],
    changes: () => changed({ ...quotas, ...scopes }),
  };
}

/**
 * Says that a key or a project was saved, and warns of changes that look like mistakes.
 * @param {string} name
 * @param {Partial<Policy>} [changes]
 */
export async function saved(name, { models, expires_ms } = {}) {
  /** @type {{name: string}[][]} */
  const served = models ? await Promise.all([list("deployments"), allRoutes()]) : [];
  const known = new Set(served.flat().map((one) => one.name));
  const warnings = (models ?? []).filter((model) => !known.has(model)).map((model) => t("{0} is not deployed.", model));
  if ((expires_ms ?? Infinity) <= Date.now()) warnings.push(t("It has already expired."));
  return [t("Saved {0}.", name), ...warnings].join("\n");
}

/**
 * Whether it waits for an auditor.
 * @param {Partial<Policy>} policy
 */
export const isPending = (policy) => policy.operations?.length === 0;

/** @param {Policy} policy */
export function scope({ operations, models, networks, expires_ms }) {
  const parts = [
    operations && (enumerate(operations) || t("nothing")),
    models && t("Models: {0}", models.join(", ")),
    networks && t("From {0}", networks.join(", ")),
    expires_ms !== null && t("Until {0}", date(expires_ms)),
  ];
  return inLines(parts, t("unrestricted"));
}

/**
 * @param {Partial<Policy>} policy
 * @param {QuotaMeter[]} [meters] Those of its key, project or tenant.
 * @param {Project} [project] A key's project.
 */
export function quota(policy, meters = [], project) {
  const isShared = project && (project.tokens_per_month !== undefined || limits(project.policy, []).some(Boolean));
  return inLines([...limits(policy, meters), isShared && muted(t("within the project's quota"))], t("unlimited"));
}

/** @param {Partial<Policy>} policy @param {QuotaMeter[]} meters */
function limits({ tokens_per_day, calls_per_day, requests_per_second, concurrent_requests }, meters) {
  /** @param {QuotaMeter} [found] */
  const used = (found) => found && muted(meter(found.used, found.limit, t("{0} used", number(found.used))));
  /** @param {QuotaMeter["unit"]} unit */
  const today = (unit) => used(meters.find((one) => one.unit === unit && one.period !== "month"));
  const budget = meters.find((one) => one.period === "month");
  return [
    budget && t("{0} tokens a month", number(budget.limit)),
    used(budget),
    typeof tokens_per_day === "number" && t("{0} tokens a day", number(tokens_per_day)),
    today("tokens"),
    typeof calls_per_day === "number" && t("{0} calls a day", number(calls_per_day)),
    today("calls"),
    typeof requests_per_second === "number" && t("{0} requests a second", number(requests_per_second)),
    typeof concurrent_requests === "number" && t("{0} at once", number(concurrent_requests)),
  ];
}

/** @param {Child[]} parts @param {string} otherwise */
function inLines(parts, otherwise) {
  return parts.some(Boolean) ? parts.map((part) => part && h("div", null, part)) : muted(otherwise);
}
