// Searches the audit trail, like `izar audit search`.

import { get } from "./api.js";
import { button, field, form, h } from "./dom.js";
import { date, t } from "./text.js";
import { table } from "./views.js";

export function audit() {
  const result = h("div", { role: "status" });
  let round = 0;

  async function show(query) {
    const mine = ++round;
    const shown = await get(`audit/records?${new URLSearchParams(query)}`).then(
      ({ records, is_full }) => [
        list(records),
        is_full ? button(t("Older records"), () => show({ ...query, before: records.at(-1).position })) : "",
      ],
      (error) => [h("p", { class: "error" }, error.message)],
    );
    if (mine === round) result.replaceChildren(...shown);
  }

  function search(values) {
    const query = {};
    for (const [name, value] of Object.entries(values).filter(([, value]) => value.trim())) {
      // A secret must not end up in a URL.
      if (value.includes("sk-izar-")) {
        return result.replaceChildren(h("p", { class: "error" }, t("Enter the key's id, not the key itself.")));
      }
      query[name] = ["since", "until"].includes(name) ? new Date(value).toISOString() : value.trim();
    }
    show(query);
  }

  const input = (label, name, attributes) => field(label, h("input", { name, spellcheck: "false", ...attributes }));
  show({});
  return h("div", null,
    h("section", { class: "card" }, form({ class: "row" }, search,
      input(t("From"), "since", { type: "datetime-local" }),
      input(t("To"), "until", { type: "datetime-local" }),
      input(t("Project"), "project"),
      input(t("Key id"), "key"),
      input(t("Status"), "status", { placeholder: "429, 5xx" }),
      input(t("Request id"), "request"),
      h("button", { class: "primary" }, t("Search")))),
    result);
}

function list(rows) {
  const details = (row) => h("details", null,
    h("summary", null, row.summary || row.event),
    h("code", null, JSON.stringify(row.record.what)));
  return table(t("Audit records"), { rows }, [
    [t("Time"), (row) => date(row.at_ms)],
    [t("Event"), (row) => row.event],
    [t("Project"), (row) => row.project ?? "–"],
    [t("Key id"), (row) => row.key ?? "–"],
    [t("Status"), (row) => row.status ?? "–", "number"],
    [t("Detail"), details, "text"],
  ]);
}
