// @ts-check
// Knowledge bases and their documents: what was read of each, and what a search finds.
//
// They belong to a project, so this uses the ordinary API and a key with access to that project's data.
// Without the operation `files`, it only reads.

import { call, everything, infer, withinRate } from "./api.js";
import { refuseConflict } from "./conflicts.js";
import { button, confirm, form, h, patch, told } from "./dom.js";
import { filePicker, filled, flag, grid, lines, more, text } from "./forms.js";
import { deploymentHash } from "./kinds.js";
import { reworded, rewordedGap } from "./messages.js";
import { Loaded, action, inform, listing, lock, muted, panel } from "./parts.js";
import { DOCUMENTS_KEY, may, namesOfKind, servedModels, withKey } from "./project-key.js";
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

/** @param {StoredFile} file @param {Store} [store] */
function stateOf(file, store) {
  if (file.withdrawn) return "withdrawn";
  const isStalled = file.status === "in_progress" && Boolean(store?.unserved_models?.length);
  return isStalled ? "waits for a model" : (STATES[file.status] ?? file.status);
}

/** @param {State} state @param {OwnKey} key */
const mayEdit = (state, key) => state.allowsChanges && may(key, "files");

/** @param {State} state @param {string} [id] */
export const documents = (state, id) =>
  withKey(state, ["documents"], (key) => (id ? storePage(state, key, id) : storeList(state, key)), DOCUMENTS_KEY);

/** Says which models a knowledge base lacks. @param {State} state @param {Store} store */
function unservedModels(state, { unserved_models = [] }) {
  /** @type {Record<string, (name: string) => string>} */
  const sentences = {
    stopped: (name) => t("Its model {0} is stopped.", name),
    missing: (name) => t("Its model {0} is not deployed.", name),
    changed: (name) => t("Another model is now deployed as {0}.", name),
  };
  return unserved_models.map(({ model, state: lack }) =>
    h(
      "div",
      { class: "warning" },
      sentences[lack]?.(model),
      " ",
      state.roles.length > 0
        ? h("a", { href: lack === "missing" ? "#models" : deploymentHash(model) }, t("Open Models"))
        : t("Ask your administrator."),
    ),
  );
}

/**
 * Which of these files the project's other knowledge bases have too, and the names of those.
 * @param {string} storeId @param {StoredFile[]} files
 */
async function sharing(storeId, files) {
  const own = new Set(files.flatMap(versions));
  /** @type {Set<string>} */
  const ids = new Set();
  const names = [];
  /** @type {Store[]} */
  const stores = await everything(STORES);
  for (const other of stores.filter((one) => one.id !== storeId)) {
    const common = (await everything(`${STORES}/${other.id}/files`)).flatMap(versions).filter((id) => own.has(id));
    common.forEach((id) => ids.add(id));
    if (common.length > 0) names.push(other.name || other.id);
  }
  return { ids, names };
}

/** @param {{id: string, replaces?: string[]}} file */
const versions = (file) => [file.id, ...(file.replaces ?? [])];

/** @param {State} state @param {OwnKey} key @returns {Page} */
function storeList(state, key) {
  /** @type {Loaded<Store[]>} */
  const data = new Loaded(() => everything(STORES), state.redraw);
  /** @param {Store} store */
  async function remove(store) {
    const files = await everything(`${STORES}/${store.id}/files`);
    const shared = await sharing(store.id, files);
    const withFiles = flag(t("Also erase its files"));
    const question = {
      title: t("Remove {0}?", store.name || store.id),
      effect: t("Earlier versions are erased. Files that you keep stay in the project, under Unused files."),
      fields: [
        withFiles.element,
        shared.names.length > 0 &&
          h("p", { class: "warning" }, t("Files that it shares with {0} stay there.", shared.names.join(", "))),
      ],
      verb: t("Remove"),
      danger: true,
    };
    confirm(question, async () => {
      if (withFiles.read()) await erase(files, shared.ids);
      await call("DELETE", `${STORES}/${store.id}`).then(data.reload);
    });
  }
  const empty = t("None yet. A knowledge base holds documents that models answer from.");
  const buttons = () =>
    state.allowsChanges
      ? [
          action(state, t("New knowledge base"), () => create(key), { class: "primary" }),
          action(state, t("Unused files"), showUnused),
        ]
      : lock(state, null);
  const live = () => [
    may(key, "files") && h("div", { class: "row toolbar" }, buttons()),
    data.show((rows) =>
      listing(state, { title: t("Knowledge bases"), rows, words: (row) => [row.name, row.id], empty }, [
        [t("Name"), (row) => h("a", { href: `#documents/${row.id}` }, row.name || row.id), "wrap"],
        [t("Embedding model"), (row) => [row.model, unservedModels(state, row)], "wrap"],
        [t("Documents"), (row) => number(row.file_counts.total), "number"],
        [t("Size"), (row) => size(row.usage_bytes), "number"],
        mayEdit(state, key) && [t("Actions"), (row) => action(state, t("Remove"), () => remove(row)), "actions"],
      ]),
    ),
  ];
  return { live };
}

/**
 * Erases files with their earlier versions. Those go first, so that a failure strands none.
 * @param {{id: string, replaces?: string[]}[]} files
 * @param {Set<string>} spared The ids of files that stay.
 */
async function erase(files, spared = new Set()) {
  for (const id of new Set(files.flatMap((file) => versions(file).reverse()))) {
    if (!spared.has(id)) await withinRate(() => call("DELETE", `/v1/files/${id}`));
  }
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
  async function remove(file) {
    const shared = await sharing(id, [file]);
    const isShared = shared.ids.has(file.id);
    const question = {
      title: t("Remove {0}?", file.filename),
      effect: [
        isShared
          ? t("This removes it from this knowledge base, and erases the stored conversations that used it here.")
          : t("This erases the file, with the stored conversations that used it."),
        shared.names.length > 0 &&
          h("div", { class: "warning" }, t("Files that it shares with {0} stay there.", shared.names.join(", "))),
      ],
      verb: t("Remove"),
      danger: true,
    };
    confirm(question, async () => {
      await erase([file], shared.ids);
      if (isShared) await call("DELETE", `${path}/files/${file.id}`);
      await data.reload();
    });
  }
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

  /** @type {Loaded<Store>} */
  const base = new Loaded(() => call("GET", path), state.redraw);
  /** @param {Store} store */
  const head = (store) => [
    h(
      "div",
      { class: "row toolbar" },
      h("h2", null, store.name || store.id),
      muted(h("code", null, store.id)),
      may(key, "chat") && may(key, "search") && h("a", { href: `#chat/${store.id}` }, t("Ask in the playground")),
    ),
    store.needs_reindex &&
      h("p", { class: "warning" }, t("Some documents are outdated. Run izar knowledge reindex {0}", store.id)),
    unservedModels(state, store),
    may(key, "files") && !state.allowsChanges && h("div", { class: "row toolbar" }, lock(state, null)),
  ];
  // The drop zone and the search box keep what was typed, so only what is above them is drawn again.
  const top = h("div");
  const tools = h("div", null, adding.zone, may(key, "search") && searchBox(path));
  function drawFixed() {
    patch(top, base.show(head));
    tools.hidden = !base.value;
    adding.zone.hidden = !mayEdit(state, key);
  }
  const tables = () => [
    h("div", null, adding.live()),
    data.show((rows) =>
      listing(
        state,
        { title: t("Documents"), rows, words: (file) => [file.filename, t(stateOf(file, base.value))] },
        [
          [
            t("Name"),
            (file) => [file.filename, Object.entries(file.attributes).map((pair) => muted(pair.join("=")))],
            "text",
          ],
          [t("State"), (file) => badge(stateOf(file, base.value))],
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
              mayEdit(state, key) && [
                filePicker(t("Replace"), ([next]) => next && adding.send(next, { replaces: file.id })),
                button(t("Attributes"), () => changeAttributes(file)),
                button(file.withdrawn ? t("Reinstate") : t("Withdraw from searches"), () => toggleWithdrawal(file)),
                action(state, t("Remove"), () => remove(file)),
              ],
            ],
            "actions many",
          ],
        ],
      ),
    ),
  ];
  // Every call is audited and counts against rate limits, so a list in which nothing happens is left alone.
  function poll() {
    if (!adding.isBusy() && !data.value?.some((file) => file.status === "in_progress")) return;
    data.poll();
    base.poll();
  }
  function live() {
    drawFixed();
    return tables();
  }
  return { fixed: [top, tools], live, poll };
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
  const load = () => infer(`${path}/search`, { query: query.read(), max_num_results: 5 });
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
