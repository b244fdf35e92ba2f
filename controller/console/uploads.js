// @ts-check
// Adds dropped or chosen files to a knowledge base, one after the other.

import { Refusal, endpoint, ordered, refusal, requireChanges, session, withinRate } from "./api.js";
import { confirm, h } from "./dom.js";
import { filePicker, flag, text } from "./forms.js";
import { failure, listing, muted } from "./parts.js";
import { size, t } from "./text.js";
import { meter } from "./views.js";

/** @typedef {{file: File, sent: number, fields: Fields, error?: unknown}} Upload */

/**
 * What is not added yet, by knowledge base. Uploads go on while another page is open.
 * @type {Map<string, Set<Upload>>}
 */
const unfinished = new Map();
let queue = Promise.resolve();

// The files would be lost with the page, so the browser asks first.
addEventListener("beforeunload", (event) => {
  if ([...unfinished.values()].some((all) => [...all].some((upload) => !upload.error))) event.preventDefault();
});

/**
 * @param {State} state
 * @param {string} store Its path.
 * @param {() => StoredFile[]} known The documents that it has.
 * @param {() => void} ended Called after the last file.
 */
export function uploads(state, store, known, ended) {
  const [all, secret] = [unfinished.get(store) ?? new Set(), session.projectSecret];
  unfinished.set(store, all);
  const isBusy = () => [...all].some((upload) => !upload.error);

  /** @param {Upload} upload */
  async function add(upload) {
    let file_id;
    try {
      file_id = await withinRate(() => transmit(upload, secret, state.redraw));
      await ordered.call("POST", `${store}/files`, { file_id, ...upload.fields }, secret);
      all.delete(upload);
    } catch (error) {
      upload.error = error;
      // No page would show a refused file, but it would count as storage.
      if (file_id && error instanceof Refusal)
        await ordered.call("DELETE", `/v1/files/${file_id}`, undefined, secret).catch(() => {});
    }
    if (!isBusy()) ended();
  }

  /** @param {File} file @param {Fields} fields Those of the request that adds it. */
  function send(file, fields) {
    requireChanges();
    const upload = { file, sent: 0, fields };
    all.add(upload);
    queue = queue.then(() => add(upload));
    state.redraw();
  }

  const label = text(t("Attribute of these files"), "", { placeholder: "patient=4711", pattern: "[^=]+=.*" });

  /** @param {File[]} files */
  function take(files) {
    try {
      requireChanges();
    } catch (error) {
      return state.fail(error);
    }
    if (!label.input.reportValidity()) return;
    all.forEach((upload) => upload.error && all.delete(upload));
    const [key, ...value] = label.read().split("=");
    const fields = key ? { attributes: { [key]: value.join("=") } } : {};
    // Letters about two patients can have one name.
    const namesakes = (/** @type {File} */ file) =>
      known().filter(
        (old) =>
          old.filename === file.name &&
          old.status !== "failed" &&
          (!key || String(old.attributes[key]) === value.join("=")),
      );
    const asked = files.filter((file) => namesakes(file).length > 0);
    files.filter((file) => !asked.includes(file)).forEach((file) => send(file, fields));
    if (asked.length === 0) return;

    const choices = asked.map((file) => {
      const [old, ...others] = namesakes(file);
      const attributes = Object.entries(old.attributes).map((pair) => pair.join("="));
      // A replacement takes the old document's attributes, which may name another patient.
      const isLikelyMeant = attributes.length === (key ? 1 : 0);
      const name = attributes.length > 0 ? `${file.name} (${attributes.join(", ")})` : file.name;
      return { file, old, box: others.length === 0 && flag(t("Replace {0}", name), isLikelyMeant) };
    });
    const question = {
      title: t("Replace or keep both?"),
      effect: t("The knowledge base has documents with these names. If you keep both, searches can find the old one."),
      fields: choices.map(({ file, box }) =>
        box ? box.element : muted(t("{0} is there several times. Use Replace in the list instead.", file.name)),
      ),
      verb: t("Upload"),
    };
    confirm(question, async () =>
      choices.forEach(({ file, old, box }) => send(file, box && box.read() ? { replaces: old.id } : fields)),
    );
  }

  const zone = h(
    "div",
    { class: "card drop" },
    h("b", null, t("Drop files here")),
    muted(t("PDF, OFD, Word, Excel, PowerPoint, email, CSV, JSON, XML, HTML, Markdown or text")),
    filePicker(t("Choose files"), take, { multiple: true }),
    label.element,
  );
  zone.ondragover =
    zone.ondragleave =
    zone.ondrop =
      (event) => {
        event.preventDefault();
        zone.classList.toggle("over", event.type === "dragover");
        if (event.type === "drop") take([...(event.dataTransfer?.files ?? [])]);
      };
  const live = () =>
    all.size > 0 &&
    listing(state, { title: t("Uploads"), rows: [...all], words: (row) => [row.file.name] }, [
      [t("Name"), (row) => row.file.name, "wrap"],
      [t("Progress"), (row) => (row.error ? failure(row.error) : meter(row.sent, 1, size(row.file.size))), "text"],
    ]);
  return { zone, live, isBusy, send };
}

/**
 * Returns the id of the stored file. `fetch` would not report progress.
 * @param {Upload} upload
 * @param {string} secret
 * @param {() => void} redraw
 * @returns {Promise<string>}
 */
function transmit(upload, secret, redraw) {
  const [request, body] = [new XMLHttpRequest(), new FormData()];
  body.append("purpose", "assistants");
  body.append("file", upload.file);
  request.open("POST", `${endpoint()}/v1/files`);
  request.setRequestHeader("Authorization", `Bearer ${secret}`);
  request.responseType = "json";
  request.upload.onprogress = ({ loaded, total }) => {
    upload.sent = loaded / total;
    redraw();
  };
  request.send(body);
  return new Promise((resolve, reject) => {
    request.onloadend = () => {
      const { id, error } = request.response ?? {};
      if (id) resolve(id);
      else if (error) reject(refusal(secret, request.status, error, request.getResponseHeader("Retry-After")));
      else
        reject(
          new Error(
            t("The upload broke off. Check the network, and that this is a file of at most 64 MiB, not a folder."),
          ),
        );
    };
  });
}
