// @ts-check
// The hosted providers in the controller's settings, and the projects whose data may leave the site for each.

import { change, get, list } from "./api.js";
import { latest, refuseConflict } from "./conflicts.js";
import { button, confirm, h } from "./dom.js";
import { choice, flag } from "./forms.js";
import { Loaded, action, failure, listing, toolbar } from "./parts.js";
import { t } from "./text.js";

/** @typedef {{project: string, documents: boolean, real_numbers?: boolean}} Permission */
/** @typedef {{name: string, url: string | null, models: string[], projects: Permission[]}} Provider */

/** @param {Permission} permission */
function whatMayLeave({ documents, real_numbers }) {
  const texts = documents ? t("messages, passages, stored conversations, images and attachments") : t("messages only");
  return real_numbers ? t("{0}, with real personal numbers", texts) : texts;
}

/** @param {State} state @returns {Page} */
export function providers(state) {
  /** @type {Loaded<Provider[]>} */
  const data = new Loaded(() => get("providers?stale=true"), state.redraw);
  /** @param {Provider} provider @param {string} project */
  const path = ({ name }, project) => `providers/${encodeURIComponent(name)}/projects/${project}`;

  /** @param {Provider} provider @param {Permission} [was] */
  async function allow(provider, was) {
    /** @type {Project[]} */
    const all = await list("projects");
    const others = all.map((one) => one.id).filter((id) => !provider.projects.some((one) => one.project === id));
    // No project is chosen in advance, so that a slip sends nobody's data away.
    const project = choice(t("Project"), was ? [was.project] : ["", ...others], "", {
      required: true,
      disabled: Boolean(was),
    });
    const documents = flag(t("Also passages, stored conversations, images and attachments"), was?.documents);
    const numbers = flag(t("Real personal numbers instead of placeholders"), was?.real_numbers);
    const question = {
      title: t("Allow sending to {0}?", provider.name),
      effect: t("The project's messages may then leave this site for {0}. Izar cannot erase them there.", provider.url),
      fields: [project.element, documents.element, numbers.element],
      verb: t("Allow"),
      danger: true,
    };
    confirm(question, async () => {
      /** @type {Provider | undefined} */
      const current = await latest("providers", "name", provider.name);
      const permission = current?.projects.find((one) => one.project === project.read());
      const order = { documents: documents.read(), real_numbers: numbers.read() || undefined };
      refuseConflict(was, permission, order);
      await change("PUT", path(provider, project.read()), order).then(data.reload);
    });
  }

  /** @param {Provider} provider @param {string} project */
  function withdraw(provider, project) {
    const question = {
      title: t("Withdraw the permission of {0}?", project),
      effect: t("Its new requests will not reach {0}, not even as a fall-back.", provider.name),
      verb: t("Withdraw"),
    };
    confirm(question, () => change("DELETE", path(provider, project)).then(data.reload));
  }

  /** @param {Provider[]} rows */
  function services(rows) {
    const empty = t("The controller's settings name no hosted provider. See docs/engines.md#hosted.");
    return listing(state, { title: t("Providers"), rows, words: (row) => [row.name, ...row.models], empty }, [
      [t("Name"), (row) => h("b", null, row.name)],
      [t("Address"), (row) => row.url ?? failure(t("Not in this controller's settings")), "wrap"],
      [t("Models"), (row) => row.models.join(", "), "wrap"],
      state.may("security") && [
        t("Actions"),
        (row) => row.url && action(state, t("Allow a project"), () => allow(row)),
        "actions",
      ],
    ]);
  }

  /** @param {Provider[]} all */
  function permissions(all) {
    const rows = all.flatMap((provider) => provider.projects.map((one) => ({ provider, ...one })));
    const empty = t("No project may send anything to a provider.");
    return listing(state, { title: t("Permissions"), rows, words: (row) => [row.project, row.provider.name], empty }, [
      [t("Project"), (row) => h("b", null, row.project)],
      [t("Provider"), (row) => row.provider.name],
      [t("What may leave"), whatMayLeave, "text"],
      state.may("security") && [
        t("Actions"),
        (row) => [
          row.provider.url && action(state, t("Edit"), () => allow(row.provider, row)),
          button(t("Withdraw"), () => withdraw(row.provider, row.project)),
        ],
        "actions",
      ],
    ]);
  }
  return { live: () => data.show((all) => [toolbar(state, "security"), services(all), permissions(all)]) };
}
