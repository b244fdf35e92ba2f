// @ts-check
// Tenants and their projects.

import { change, list } from "./api.js";
import { latest, refuseConflict } from "./conflicts.js";
import { button, confirm, h } from "./dom.js";
import { amount, changed, choice, converted, filled, flag, grid, more, text } from "./forms.js";
import { Loaded, listing, muted, toolbar } from "./parts.js";
import { budgetField, policyForm, quota, saved, scope } from "./policy.js";
import { number, size, t } from "./text.js";

/** @typedef {"projects" | "tenants"} Kind */

/** @param {State} state @returns {Page} */
export function projects(state) {
  /** @type {Loaded<[Project[], Tenant[], QuotaMeter[]]>} */
  const data = new Loaded(() => Promise.all([list("projects"), list("tenants"), list("quotas")]), state.redraw);

  /**
   * @param {Kind} kind
   * @param {string} name
   * @param {Project | Tenant | undefined} was
   * @param {Fields & {policy?: Partial<Policy>}} order
   */
  async function store(kind, name, was, order) {
    // These would vanish from the URL, so the controller could not explain them.
    if (["", ".", ".."].includes(name)) throw new Error(t("The name must begin with a letter or digit."));
    const current = await latest(kind, "id", name);
    // The same call creates and changes.
    if (!was && current) throw new Error(t("{0} exists already. Choose another name, or edit it.", name));
    const { policy = {}, ...settings } = order;
    refuseConflict(was, current, settings);
    if (was && "policy" in was) refuseConflict(was.policy, current.policy, policy);
    await change("PUT", `${kind}/${encodeURIComponent(name)}`, order);
    state.notify(await saved(name, order.policy));
    await data.reload();
  }

  /** @param {Tenant[]} tenants @param {Project} [was] */
  function editProject(tenants, was) {
    const [name, display_name] = [nameField(was?.id), displayNameField(was)];
    const tenant = choice(
      t("Tenant"),
      tenants.map((one) => one.id),
      was?.tenant ?? "default",
      { disabled: Boolean(was) },
    );
    const budget = { tokens_per_month: budgetField(was) };
    const [policy, settings] = [policyForm(state, was?.policy, budget), projectSettings(state, was)];
    confirm(
      {
        title: was ? t("Edit {0}", was.id) : t("New project"),
        effect: t("A project's keys share its quota and its knowledge bases."),
        verb: was ? t("Save") : t("Create"),
        fields: [grid({ name, display_name, tenant }), policy.fields, more(settings)],
        wide: true,
      },
      () =>
        store("projects", name.read(), was, {
          ...changed({ display_name, ...budget, ...settings }),
          tenant: tenant.read(),
          policy: policy.changes(),
        }),
    );
  }

  /** @param {Tenant} [was] */
  function editTenant(was) {
    const [name, settings] = [nameField(was?.id), tenantSettings(was)];
    confirm(
      {
        title: was ? t("Edit {0}", was.id) : t("New tenant"),
        effect: t("A tenant is a department or a customer. Its data is kept apart from that of others."),
        verb: was ? t("Save") : t("Create"),
        fields: grid({ name, ...settings }),
        wide: true,
      },
      () => store("tenants", name.read(), was, was ? changed(settings) : filled(settings)),
    );
  }

  /** @param {Kind} kind @param {string} name @param {() => void} edit */
  function actions(kind, name, edit) {
    const effect = t("It must be empty. Its usage and audit records stay.");
    const remove = () =>
      confirm({ title: t("Remove {0}?", name), effect, verb: t("Remove"), danger: true }, () =>
        change("DELETE", `${kind}/${name}`).then(data.reload),
      );
    return [button(t("Edit"), edit), name !== "default" && button(t("Remove"), remove)];
  }

  const live = () =>
    data.show(([all, tenants, meters]) => [
      toolbar(
        state,
        "security",
        button(t("New project"), () => editProject(tenants), { class: "primary" }),
        button(t("New tenant"), () => editTenant()),
      ),
      listing(state, { title: t("Projects"), rows: all, words: (row) => [row.id, row.display_name, row.tenant] }, [
        [t("Name"), bothNames, "wrap"],
        [t("Tenant"), (row) => row.tenant],
        [t("Priority"), (row) => t(row.class)],
        [t("Quota"), (row) => quota(row.policy, metersOf(row, meters))],
        [t("Scope"), (row) => scope(row.policy), "wrap"],
        [t("API keys"), (row) => h("a", { href: `#keys/${row.id}` }, t("Show keys"))],
        state.may("security") && [
          t("Actions"),
          (row) => actions("projects", row.id, () => editProject(tenants, row)),
          "actions",
        ],
      ]),
      listing(state, { title: t("Tenants"), rows: tenants, words: (row) => [row.id, row.display_name] }, [
        [t("Name"), bothNames, "wrap"],
        [t("Time zone"), (row) => row.time_zone],
        [t("Quota"), (row) => quota({}, budgetOf(row, meters))],
        [t("Prefix cache"), (row) => (row.share_prefix_cache ? t("shared") : t("per project"))],
        [t("Weight"), (row) => number(row.weight), "number"],
        [t("Conversations kept"), (row) => t("{0} h", number(row.context_hours)), "number"],
        [t("Storage"), (row) => size(row.context_mib * 2 ** 20), "number"],
        state.may("security") && [t("Actions"), (row) => actions("tenants", row.id, () => editTenant(row)), "actions"],
      ]),
    ]);
  return { live };
}

/** @param {Project | Tenant} row */
const bothNames = (row) => [h("b", null, row.id), muted(row.display_name)];

/** @param {Project} project @param {QuotaMeter[]} meters */
const metersOf = (project, meters) => meters.filter((one) => one.project === project.id && !one.key);

/** @param {Tenant} tenant @param {QuotaMeter[]} meters */
const budgetOf = (tenant, meters) => meters.filter((one) => one.tenant === tenant.id && !one.project);

/** @param {Project | Tenant} [was] */
const displayNameField = (was) => text(t("Display name"), was?.display_name, { hint: t("For bills, in any language") });

/** @param {string} [name] */
function nameField(name) {
  return text(
    t("Name"),
    name,
    name ? { disabled: true } : { required: true, hint: t("Lower-case letters, digits and hyphens") },
  );
}

/** @param {State} state @param {Project} [was] */
function projectSettings(state, was) {
  const translated = (/** @type {string[]} */ ...values) => values.map((value) => [value, t(value)]);
  return {
    class: choice(t("Priority"), translated("interactive", "urgent", "batch"), was?.class),
    deadline_ms: converted(amount(t("Deadline (ms)"), was?.deadline_ms || null, { placeholder: t("none") }), Number),
    cache: choice(t("Answer cache"), translated("off", "repeatable", "all"), was?.cache),
    ...(state.site.partner && {
      replicated: choice(t("Replication"), ["async", "available", "strict"], was?.replicated),
    }),
    available: flag(t("Answer even without a quorum"), was?.available),
    audit_texts: flag(t("Keep prompts and answers in the audit trail"), was?.audit_texts),
  };
}

/** @param {Tenant} [was] */
function tenantSettings(was) {
  const [zone, required] = [was?.time_zone ?? new Intl.DateTimeFormat().resolvedOptions().timeZone, true];
  return {
    display_name: displayNameField(was),
    time_zone: text(t("Time zone"), zone, {
      required,
      offers: Intl.supportedValuesOf("timeZone"),
      hint: t("Quotas reset at midnight there"),
    }),
    tokens_per_month: budgetField(was),
    weight: amount(t("Weight"), was?.weight ?? 1, { required, hint: t("Its share when capacity is scarce") }),
    context_hours: amount(t("Hours to keep conversations"), was?.context_hours ?? 24, { required }),
    context_mib: amount(t("Storage (MiB)"), was?.context_mib ?? 1024, {
      required,
      hint: t("For conversations and files"),
    }),
    share_prefix_cache: flag(
      t("Share one prefix cache among its projects, which can then tell when another has sent the same prompt"),
      was?.share_prefix_cache,
    ),
  };
}
