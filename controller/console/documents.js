// @ts-check
// Knowledge bases and their documents: what was read of each, and what a search finds.
//
// They belong to a project, so this uses the ordinary API and a key with access to that project's data.
// Without the operation `files`, it only reads.

import { call, everything, withinRate } from "./api.js";
import { refuseConflict } from "./conflicts.js";
import { button, confirm, form, h, told } from "./dom.js";
import { filePicker, filled, flag, grid, lines, more, text } from "./forms.js";
import { reworded, rewordedGap } from "./messages.js";
import { Loaded, action, inform, listing, muted, panel } from "./parts.js";
import { may, namesOfKind, servedModels, withKey } from "./project-key.js";
import { originalButton, passage } from "./sources.js";
import { date, number, size, t } from "./text.js";
import { uploads } from "./uploads.js";
import { badge } from "./views.js";

const STORES = "/v1/vector_stores";
/** How many passages of a document are shown at a time. */
const PASSAGES = 100;
/** How many unused files are shown and erased at a time. */
const UNUSED = 100;
/** @type {Record<string, string>} */
const STATES = { completed: "ready", in_progress: "reading" };
/** @param {StoredFile} file */
const stateOf = (file) => (file.withdrawn ? "withdrawn" : (STATES[file.status] ?? file.status));

/** @param {State} state @param {string} [id] */
export const documents = (state, id) =>
  withKey(state, ["documents"], (key) => (id ? storePage(state, key, id) : storeList(state, key)));

/** @param {State} state @param {OwnKey} key @returns {Page} */
function storeList(state, key) {
  /** @type {Loaded<Store[]>} */
  const data = new Loaded(() => everything(STORES), state.redraw);
  /** @param {Store} store */
  function remove(store) {
    const withFiles = flag(t("Also erase its files, from every knowledge base"));
    const question = {
      title: t("Remove {0}?", store.name || store.id),
      effect: t("Files that you keep stay in the project, and are listed under Unused files."),
      fields: withFiles.element,
      verb: t("Remove"),
      danger: true,
    };
    confirm(question, async () => {
      if (withFiles.read()) await erase(await everything(`${STORES}/${store.id}/files`));
      await call("DELETE", `${STORES}/${store.id}`).then(data.reload);
    });
  }
  const empty = t("None yet. A knowledge base holds documents that models answer from.");
  const live = () =>
    data.show((rows) =>
      listing(state, { title: t("Knowledge bases"), rows, words: (row) => [row.name, row.id], empty }, [
        [t("Name"), (row) => h("a", { href: `#documents/${row.id}` }, row.name || row.id), "wrap"],
        [t("Embedding model"), (row) => row.model],
        [t("Documents"), (row) => number(row.file_counts.total), "number"],
        [t("Size"), (row) => size(row.usage_bytes), "number"],
        [t("Actions"), (row) => may(key, "files") && button(t("Remove"), () => remove(row)), "actions"],
      ]),
    );
  const fixed = h(
    "div",
    { class: "row toolbar" },
    action(state, t("New knowledge base"), () => create(key), { class: "primary" }),
    action(state, t("Unused files"), showUnused),
  );
  return may(key, "files") ? { fixed, live } : { live };
}

/**
 * Erases files with their earlier versions. Those go first, so that a failure strands none.
 * @param {{id: string, replaces?: string[]}[]} files
 */
async function erase(files) {
  for (const id of new Set(files.flatMap((file) => [file.id, ...(file.replaces ?? [])].reverse())))
    await withinRate(() => call("DELETE", `/v1/files/${id}`));
}

async function showUnused() {
  /** @type {{data: {id: string, filename: string, unused?: boolean}[]}} */
  const page = await call("GET", `/v1/files?purpose=assistants&unused=true&limit=${UNUSED}`);
  const files = page.data.filter((file) => file.unused);
  if (files.length === 0) return void inform(t("Unused files"), muted(t("Nothing to show.")));
  const question = {
    title: t("Unused files"),
    effect: t("No knowledge base has these files. Erasing them also erases the stored conversations that used them."),
    fields: files.map((file) => h("div", null, file.filename)),
    verb: t("Erase"),
    danger: true,
  };
  confirm(question, () => erase(files));
}

/** @param {OwnKey} key */
async function create(key) {
  const served = await servedModels(key);
  const offers = namesOfKind(served, "embedding");
  const basic = {
    name: text(t("Name"), "", { required: true }),
    model: text(t("Embedding model"), "", {
      offers,
      placeholder: t("automatic"),
      hint: t("It must know the documents' language"),
    }),
    vision_model: text(t("Vision model"), "", {
      offers: served.filter((one) => one.input_modalities?.includes("image")).map((one) => one.id),
      placeholder: t("none"),
      hint: t("It reads scanned pages and image files"),
    }),
  };
  const [query, stored] = [text(t("Prefix of queries")), text(t("Prefix of passages"))];
  confirm(
    { title: t("New knowledge base"), verb: t("Create"), fields: [grid(basic), more({ query, stored })] },
    async () => {
      // A prefix often ends with a space.
      const store = await call("POST", STORES, {
        ...filled(basic),
        query_prefix: query.input.value,
        passage_prefix: stored.input.value,
      });
      location.hash = `documents/${store.id}`;
    },
  );
}

/** @param {State} state @param {OwnKey} key @param {string} id @returns {Page} */
function storePage(state, key, id) {
  const path = `${STORES}/${encodeURIComponent(id)}`;
  /** @type {(file: StoredFile) => (Gap | Coded)[]} */
  const problems = (file) => (file.last_error ? [file.last_error] : file.warnings);
  const data = new Loaded(async () => {
    /** @type {StoredFile[]} */
    const files = await everything(`${path}/files`);
    return files.sort((a, b) => problems(b).length - problems(a).length);
  }, state.redraw);
  const adding = uploads(state, path, () => data.value ?? [], data.reload);
  /** @param {StoredFile} file */
  const remove = (file) =>
    confirm(
      {
        title: t("Remove {0}?", file.filename),
        effect: t("This erases the file from every knowledge base, with the stored conversations that used it."),
        verb: t("Remove"),
        danger: true,
      },
      () => erase([file]).then(data.reload),
    );
  /** @param {StoredFile} file */
  function changeAttributes(file) {
    const json = lines(t("Attributes"), JSON.stringify(file.attributes, null, 2), { rows: 6 });
    confirm({ title: file.filename, fields: json.element, verb: t("Save") }, async () => {
      const order = { attributes: JSON.parse(json.read()) };
      refuseConflict(file, await call("GET", `${path}/files/${file.id}`), order);
      await call("POST", `${path}/files/${file.id}`, order).then(data.reload);
    });
  }
  /** @param {StoredFile} file */
  function toggleWithdrawal(file) {
    const [route, verb, effect] = file.withdrawn
      ? ["reinstate", t("Reinstate"), t("Searches will find it again.")]
      : ["withdraw", t("Withdraw from searches"), t("No new search in this knowledge base will find it. Nothing is erased.")];
    confirm({ title: file.filename, effect, verb }, async () => {
      const { pending_at } = await call("POST", `${path}/files/${file.id}/${route}`, {});
      if (pending_at) state.notify(t("Site {0} does not have this change yet. Repeat it there.", pending_at), true);
      await data.reload();
    });
  }

  const head = panel(
    () => call("GET", path),
    (/** @type {Store} */ store) => [
      h(
        "div",
        { class: "row toolbar" },
        h("h2", null, store.name || store.id),
        muted(h("code", null, store.id)),
        may(key, "chat") && may(key, "search") && h("a", { href: `#chat/${store.id}` }, t("Ask in the playground")),
      ),
      store.needs_reindex &&
        h("p", { class: "warning" }, t("Some documents are outdated. Run izar knowledge reindex {0}", store.id)),
      may(key, "files") && adding.zone,
      may(key, "search") && searchBox(path),
    ],
  );
  const live = () => [
    h("div", null, adding.live()),
    data.show((rows) =>
      listing(
        state,
        { title: t("Documents"), rows, words: (file) => [file.filename, t(stateOf(file))] },
        [
          [
            t("Name"),
            (file) => [file.filename, Object.entries(file.attributes).map((pair) => muted(pair.join("=")))],
            "text",
          ],
          [t("State"), (file) => badge(stateOf(file))],
          [t("Size"), (file) => size(file.file_bytes), "number"],
          [t("Created"), (file) => date(file.created_at * 1000)],
          [
            t("Not read"),
            (file) =>
              problems(file).map((one) =>
                h("div", { class: "warning" }, told("count" in one ? rewordedGap(one) : reworded(one))),
              ),
            "text",
          ],
          [
            t("Actions"),
            (file) => [
              file.status === "completed" &&
                button(t("What was read"), () => inform(file.filename, passages(`${path}/files/${file.id}`))),
              originalButton(file.id, file.filename),
              may(key, "files") && [
                filePicker(t("Replace"), ([next]) => next && adding.send(next, { replaces: file.id })),
                button(t("Attributes"), () => changeAttributes(file)),
                button(file.withdrawn ? t("Reinstate") : t("Withdraw from searches"), () => toggleWithdrawal(file)),
                button(t("Remove"), () => remove(file)),
              ],
            ],
            "actions many",
          ],
        ],
      ),
    ),
  ];
  // Every call is audited and counts against rate limits, so a list in which nothing happens is left alone.
  const poll = () => (adding.isBusy() || data.value?.some((file) => file.status === "in_progress")) && data.poll();
  return { fixed: head.element, live, poll };
}

/** @param {string} path @returns {HTMLElement} */
function passages(path, after = "0") {
  /** @type {() => Promise<{data: Passage[], next_page: string | null}>} */
  const load = () => call("GET", `${path}/content?limit=${PASSAGES}&after=${after}`);
  return panel(load, ({ data, next_page }) => {
    const next = button(t("Show more"), () => next_page && next.replaceWith(passages(path, next_page)));
    return [data.map((one) => passage(one)), next_page && next];
  }).element;
}

/** @param {string} path */
function searchBox(path) {
  const [query, found] = [text(t("Try a search"), "", { required: true }), h("div", { role: "status" })];
  /** @type {() => Promise<{data: (Passage & {content: {text: string}[]})[]}>} */
  const load = () => call("POST", `${path}/search`, { query: query.read(), max_num_results: 5 });
  const search = () =>
    found.replaceChildren(
      panel(load, ({ data }) =>
        data.length > 0
          ? data.map((hit) => passage({ ...hit, text: hit.content[0].text }, true))
          : muted(t("Nothing to show.")),
      ).element,
    );
  return form(
    { class: "card" },
    search,
    h("div", { class: "row" }, query.element, h("button", null, t("Search"))),
    found,
  );
}
