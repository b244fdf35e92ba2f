// @ts-check
// API keys: the security role manages them, and the audit role approves them.

import { change, get, list } from "./api.js";
import { latest, refuseConflict } from "./conflicts.js";
import { button, confirm, h } from "./dom.js";
import { changed, choice, grid, several, text } from "./forms.js";
import { Loaded, listing, lock, muted, toolbar } from "./parts.js";
import { isPending, operations, policyForm, quota, saved, scope, validity } from "./policy.js";
import { translatedNote } from "./project-key.js";
import { showSecret } from "./secret.js";
import { date, enumerate, localTime, t, time } from "./text.js";
import { badge } from "./views.js";

/**
 * @typedef {object} Context
 * @property {State} state
 * @property {Project[]} projects
 * @property {boolean} needsApproval Duties are separated, and this user lacks the audit role.
 * @property {() => Promise<void>} reload
 */

const ORDER = ["awaits approval", "active", "expired", "revoked"];
/** The list is read again for the keys' last uses, and less often if it is long. */
const MIN_PAUSE_MS = 4_000;
const PAUSE_MS_PER_KEY = 6;

/** @param {State} state @param {string} [project] Shows only its keys. @returns {Page} */
export function keys(state, project) {
  let nextLoadMs = 0;
  const data = new Loaded(async () => {
    /** @type {[Key[], Project[], {enabled: boolean}, QuotaMeter[]]} */
    const [all, projects, separation, meters] = await Promise.all([
      list("keys"),
      list("projects"),
      get("separation"),
      list("quotas"),
    ]);
    nextLoadMs = performance.now() + Math.max(MIN_PAUSE_MS, PAUSE_MS_PER_KEY * all.length);
    if (project && !projects.some((one) => one.id === project)) throw new Error(t("There is no project {0}.", project));
    const rows = all
      .filter((key) => !project || key.project === project)
      .map((key) => ({ ...key, status: status(key) }));
    rows.sort((a, b) => ORDER.indexOf(a.status) - ORDER.indexOf(b.status) || b.created_ms - a.created_ms);
    return { rows, meters, projects, needsApproval: separation.enabled && !state.roles.includes("audit") };
  }, state.redraw);

  const words = (/** @type {Key} */ key) => [key.id, key.access_key, key.note, key.project, t(key.status), key.roles];
  const live = () =>
    data.show(({ rows, meters, ...rest }) => {
      const context = { ...rest, state, reload: data.reload };
      const projectOf = (/** @type {Key} */ key) => rest.projects.find((one) => one.id === key.project);
      const metersOf = (/** @type {Key} */ key) => meters.filter((one) => one.key === key.id);
      const isAwaited = state.roles.includes("audit") && rows[0]?.status === "awaits approval";
      const mayAct = state.may("security") || (isAwaited && state.allowsChanges);
      const buttons = [
        button(t("New key"), () => create(context, project), { class: "primary" }),
        button(t("New administrator key"), () => createAdministrator(context)),
        button(t("A key has leaked"), () => revokeLeaked(context)),
      ];
      return [
        isAwaited && !state.allowsChanges
          ? h("div", { class: "row toolbar" }, lock(state, "audit"))
          : toolbar(state, "security", buttons),
        listing(state, { title: project ? t("Keys of {0}", project) : t("API keys"), rows, words }, [
          [
            t("Key"),
            (key) => [
              h("b", null, translatedNote(key.note)),
              muted(h("code", null, key.id)),
              muted(h("code", null, key.access_key)),
              muted(t("Created"), " ", date(key.created_ms)),
            ],
            "wrap",
          ],
          [t("Project"), (key) => [key.project, muted(projectOf(key)?.display_name)], "wrap"],
          [
            t("State"),
            (key) => [
              badge(key.status),
              key.secrets > 1 && muted(t("two secrets")),
              state.caller === `key:${key.id}` && muted(t("your sign-in")),
            ],
          ],
          [t("Last used"), (key) => (key.last_used_ms ? dayAndTime(key.last_used_ms) : (key.last_used_day ?? "–"))],
          [t("Scope"), (key) => [roles(key), scope(key.policy)], "wrap"],
          [t("Quota"), (key) => quota(key.policy, metersOf(key), projectOf(key))],
          mayAct && [t("Actions"), (key) => actions(context, key), "actions"],
        ]),
      ];
    });
  return { live, poll: () => performance.now() >= nextLoadMs && data.poll() };
}

/** @param {number} ms */
const dayAndTime = (ms) => [localTime(ms).slice(0, 10), muted(time(ms))];

/** @param {Key} key */
function status({ status, policy }) {
  if (status.toLowerCase() === "revoked") return "revoked";
  if ((policy.expires_ms ?? Infinity) <= Date.now()) return "expired";
  return isPending(policy) ? "awaits approval" : "active";
}

/** @param {Key} key */
const roles = (key) =>
  key.roles.length > 0 && h("b", null, t("Roles: {0}", enumerate(key.roles)));

/** @param {Key} key */
const named = (key) => (key.note ? `${key.id} (${translatedNote(key.note)})` : key.id);

/** @param {Policy} policy */
const reachesData = (policy) => policy.operations?.some((one) => one !== "models" && one !== "usage") ?? true;

/** @param {string} [value] */
const noteField = (value) => text(t("Note"), value, { hint: t("Who or what uses it") });

/** @param {Context} context @param {Key} key */
function actions(context, key) {
  const { state } = context;
  const approval =
    key.status === "awaits approval" &&
    state.roles.includes("audit") &&
    button(t("Approve"), () => approve(context, key));
  if (!state.may("security")) return approval;

  /**
   * @param {string} verb
   * @param {string} title
   * @param {string} effect
   * @param {string} method
   * @param {string} path
   */
  const withdraw = (verb, title, effect, method, path) =>
    button(verb, () =>
      confirm({ verb, title, effect, danger: true }, async () => {
        warnIfPending(state, await change(method, `keys/${key.id}${path}`));
        await context.reload();
      }),
    );
  if (key.status === "revoked") {
    return withdraw(t("Remove"), t("Remove {0}?", named(key)), t("Its usage and audit records stay."), "DELETE", "");
  }
  const mayGrant = key.roles.every(
    (role) => state.roles.includes(role) && !(context.needsApproval && reachesData(key.policy)),
  );
  return [
    approval,
    button(t("Edit"), () => edit(context, key)),
    key.secrets > 1
      ? withdraw(
          t("Retire old secret"),
          t("Retire the old secret of {0}?", named(key)),
          t("Only the new secret will work."),
          "POST",
          "/retire",
        )
      : key.status === "active" && mayGrant && button(t("Rotate"), () => rotate(context, key)),
    withdraw(
      t("Revoke"),
      t("Revoke {0}?", named(key)),
      t("It stops working at once. This cannot be undone."),
      "POST",
      "/revoke",
    ),
  ];
}

/** @param {State} state @param {Key} key */
function warnIfPending(state, { pending_at }) {
  if (!pending_at) return;
  state.notify(t("Site {0} has not confirmed this, and may accept the old secret until it does.", pending_at), true);
}

/** @param {Context} context */
function revokeLeaked({ state, reload }) {
  const secret = text(t("Leaked secret"), "", {
    type: "password",
    autocomplete: "off",
    required: true,
    placeholder: "sk-izar-…, SK_…",
  });
  confirm(
    {
      title: t("A key has leaked"),
      effect: t("It stops working at once. This cannot be undone."),
      verb: t("Revoke"),
      fields: secret.element,
      danger: true,
    },
    async () => {
      /** @type {Key} */
      const key = await change("POST", "keys/revoke", { secret: secret.read() });
      state.notify(t("{0} is revoked. To see what it did, search the audit trail for its id.", named(key)));
      warnIfPending(state, key);
      await reload();
    },
  );
}

/**
 * Makes a secret, and shows it once the asking dialog has closed.
 * @param {Context} context
 * @param {string} path
 * @param {Fields} [order]
 */
async function issue({ projects, reload }, path, order) {
  /** @type {Key & {key: string}} */
  const key = await change("POST", path, order);
  reload();
  return () =>
    showSecret(
      key,
      projects.find((one) => one.id === key.project),
    );
}

/** @param {Context} context */
function create(context, chosen = "default") {
  const pending = context.needsApproval;
  const [project, note] = [
    choice(
      t("Project"),
      context.projects.map((one) => one.id),
      chosen,
    ),
    noteField(),
  ];
  const kind = choice(
    t("Kind"),
    [
      ["", t("Bearer key")],
      ["pair", t("Key pair, for the signed API")],
    ],
    "",
    { hint: t("By default, a pair has 100,000 calls a day and 200 a second") },
  );
  const policy = policyForm(context.state, pending ? { operations: [] } : {});
  confirm(
    {
      title: t("New key"),
      effect: [
        t("A request must satisfy the scope and quota of both the key and its project."),
        " ",
        pending && t("It works once an auditor has approved it under API keys."),
      ],
      verb: t("Create"),
      fields: [grid({ project, note, kind }), policy.fields],
      wide: true,
    },
    () =>
      issue(context, "keys", {
        project: project.read(),
        note: note.read(),
        pair: kind.read() === "pair",
        pending,
        policy: policy.changes(),
      }),
  );
}

/** @param {Context} context */
function createAdministrator(context) {
  const [granted, note, policy] = [several(t("Roles"), context.state.roles, []), noteField(), validity({})];
  confirm(
    {
      title: t("New administrator key"),
      effect: t("It signs in to this console and to the admin API. You can pass on only your own roles."),
      verb: t("Create"),
      fields: grid({ granted, note, ...policy }),
      wide: true,
    },
    async () => {
      if (granted.read().length === 0) throw new Error(t("Choose at least one role."));
      return issue(context, "keys", {
        roles: granted.read(),
        note: note.read(),
        policy: { ...changed(policy), operations: ["models", "usage"] },
      });
    },
  );
}

/** @param {Context} context @param {Key} key */
function edit({ state, reload }, key) {
  const [note, policy] = [noteField(key.note), policyForm(state, key.policy)];
  confirm(
    { title: t("Edit {0}", key.id), verb: t("Save"), fields: [grid({ note }), policy.fields], wide: true },
    async () => {
      const changes = policy.changes();
      try {
        const current = await latest("keys", "id", key.id);
        refuseConflict(key, current, changed({ note }));
        refuseConflict(key.policy, current.policy, changes);
        if (Object.keys(changes).length > 0) await change("PUT", `keys/${key.id}/policy`, changes);
        if (note.isChanged()) await change("PUT", `keys/${key.id}/note`, { note: note.read() });
        state.notify(await saved(key.id, changes));
      } finally {
        await reload();
      }
    },
  );
}

/**
 * A pair gets a second secret. Other keys, and those that need approval, get a successor.
 * @param {Context} context
 * @param {Key} key
 */
function rotate(context, key) {
  const question = { title: t("Rotate {0}?", named(key)), verb: t("Rotate") };
  const [pair, pending] = [key.access_key !== null, context.needsApproval && reachesData(key.policy)];
  if (pair && !pending) {
    const effect = t("The pair gets a second secret. Both work until you retire the old one.");
    return confirm({ ...question, effect }, () => issue(context, `keys/${key.id}/rotate`));
  }
  const { project, note, max_concurrent, roles } = key;
  const policy = { ...key.policy, ...(pending && { operations: undefined }) };
  const effect = t("This creates a key with the same settings. Both work until you revoke the old one.");
  confirm({ ...question, effect }, async () => {
    // The successor must not get back a scope or a quota that the key has lost.
    refuseConflict(key, await latest("keys", "id", key.id), { policy });
    return issue(context, "keys", { project, note, max_concurrent, roles, pair, pending, policy });
  });
}

/** @param {Context} context @param {Key} key */
function approve({ reload }, key) {
  const allowed = operations();
  confirm(
    {
      title: t("Approve {0}?", named(key)),
      effect: t("Whoever has its secret gets this access to the data of project {0}.", key.project),
      verb: t("Approve"),
      fields: allowed.element,
    },
    () => change("POST", `keys/${key.id}/approve`, { operations: allowed.read() }).then(reload),
  );
}
