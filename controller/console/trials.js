// @ts-check
// The playground's tabs for models that do not chat: embeddings, reranking and speech to text.

import { infer } from "./api.js";
import { button, form, h } from "./dom.js";
import { showExamples } from "./examples.js";
import { choice, filePicker, lines, text } from "./forms.js";
import { copyButton, muted, panel } from "./parts.js";
import { deployLink, may, modelNameField, namesOfKind, servedModels } from "./project-key.js";
import { latency, number, size, t } from "./text.js";
import { empty, meter, table } from "./views.js";

/**
 * @typedef {object} Trial
 * @property {Child} inputs
 * @property {string} verb
 * @property {string} purpose Shown until there is a result.
 * @property {(model: string) => Promise<Child>} run
 */

/** More texts would not fit into a table of their similarities. */
const MAX_EMBEDDED_TEXTS = 8;
const MAX_RANKED_TEXTS = 100;
/** The default of `limits.upload_bytes`. */
const MAX_AUDIO_BYTES = 64 * 2 ** 20;
const SHOWN_DIMENSIONS = 4;

const TRIALS = { embedding, rerank, speech };

/** @param {State} state @param {OwnKey} key @param {keyof typeof TRIALS} kind @param {string} [wanted] */
export function trial(state, key, kind, wanted) {
  return panel(
    () => servedModels(key),
    (served) => {
      const names = namesOfKind(served, kind);
      if (may(key, "models") && names.length === 0) {
        const none = empty(t("No model of this kind is deployed for this key."));
        none.append(deployLink(state) || "");
        return h("section", { class: "card" }, none);
      }
      // A key may be allowed to use what it may not list.
      const model = may(key, "models")
        ? choice(t("Deployment"), names, wanted)
        : modelNameField(state, key, kind, wanted);
      const { inputs, verb, purpose, run } = TRIALS[kind]();
      const result = h("div", { role: "status" }, h("section", { class: "card" }, empty(purpose)));
      async function timed() {
        const begun = performance.now();
        const shown = await run(model.read());
        return [shown, h("p", { class: "muted" }, t("The request took {0}.", latency(performance.now() - begun)))];
      }
      return [
        wanted && model.read() !== wanted && h("p", { class: "warning" }, t("This key cannot use {0}.", wanted)),
        h(
          "div",
          { class: "pairs trial" },
          form(
            { class: "card stack" },
            () => result.replaceChildren(panel(timed, (shown) => shown).element),
            model.element,
            inputs,
            h(
              "div",
              { class: "row" },
              h("button", { class: "primary" }, verb),
              button(t("View code"), () => showExamples(kind, model.read())),
            ),
          ),
          result,
        ),
      ];
    },
  ).element;
}

/** A box with one text on each line. @param {string} label @param {string[]} samples @param {number} most */
function textList(label, samples, most) {
  const box = lines(label, samples.join("\n"), {
    rows: 7,
    required: true,
    hint: t("One on each line, up to {0}", most),
  });
  function read() {
    const texts = box.read().match(/\S.*/g) ?? [];
    if (texts.length === 0 || texts.length > most) throw new Error(t("Enter 1 to {0} texts, one on each line.", most));
    return texts;
  }
  return { element: box.element, read };
}

const samples = () => [
  t("The train leaves at noon."),
  t("Cats sleep in warm, quiet places."),
  t("A kitten naps on the sofa."),
];

/** @returns {Trial} */
function embedding() {
  const box = textList(t("Texts"), samples(), MAX_EMBEDDED_TEXTS);
  /** @param {string} model */
  async function run(model) {
    const input = box.read();
    /** @type {{data: {index: number, embedding: number[]}[]}} */
    const { data } = await infer("/v1/embeddings", { model, input });
    /** @typedef {(typeof data)[number]} Row */
    /** @param {Row} other @returns {Column<Row>} */
    const similarity = (other) => [
      `#${other.index + 1}`,
      (row) => cosine(row.embedding, other.embedding).toFixed(2),
      "number",
    ];
    /** @param {Row} row */
    const described = ({ index, embedding }) => [
      `#${index + 1} ${input[index]}`,
      muted(h("code", null, ...embedding.slice(0, SHOWN_DIMENSIONS).map((value) => `${value.toFixed(3)}, `), "…")),
    ];
    const element = table(t("Cosine similarity"), { rows: data }, [
      [t("Text"), described, "text"],
      ...data.map(similarity),
    ]);
    element.append(
      h(
        "div",
        { class: "row spread" },
        muted(t("Each vector has {0} dimensions.", number(data[0].embedding.length))),
        copyButton(() => JSON.stringify(data.map((row) => row.embedding))),
      ),
    );
    return element;
  }
  const purpose = t("An embedding model turns texts into vectors. Texts of similar meaning get similar vectors.");
  return { inputs: box.element, verb: t("Embed"), purpose, run };
}

/** @param {number[]} a @param {number[]} b */
function cosine(a, b) {
  /** @param {number[]} x @param {number[]} y */
  const dot = (x, y) => x.reduce((sum, value, i) => sum + value * y[i], 0);
  return dot(a, b) / (Math.sqrt(dot(a, a) * dot(b, b)) || 1);
}

/** @returns {Trial} */
function rerank() {
  const query = text(t("Query"), t("Where do cats sleep?"), { required: true });
  const box = textList(t("Documents"), samples(), MAX_RANKED_TEXTS);
  /** @param {string} model */
  async function run(model) {
    const documents = box.read();
    /** @type {{results: {index: number, relevance_score: number}[]}} */
    const { results } = await infer("/v1/rerank", { model, query: query.read(), documents, return_documents: false });
    return table(t("Ranking"), { rows: results }, [
      [t("Text"), (row) => documents[row.index], "text"],
      [t("Relevance"), (row) => meter(row.relevance_score, 1, row.relevance_score.toFixed(3)), "number"],
    ]);
  }
  const purpose = t("A reranker sorts documents by how well they answer a query.");
  return { inputs: [query.element, box.element], verb: t("Rank"), purpose, run };
}

/** @returns {Trial} */
function speech() {
  /** @type {File | undefined} */
  let recording;
  const chosen = muted(t("Up to {0}", size(MAX_AUDIO_BYTES)));
  /** @param {File[]} files */
  function take([file]) {
    if (!file) return;
    recording = file;
    chosen.textContent = `${file.name} · ${size(file.size)}`;
  }
  const language = text(t("Language"), "", { placeholder: t("automatic"), hint: t("Such as en or zh"), maxlength: 16 });
  /** @param {string} model */
  async function run(model) {
    if (!recording) throw new Error(t("Choose a recording first."));
    if (recording.size > MAX_AUDIO_BYTES) {
      throw new Error(t("{0} is larger than {1}. Split or compress it.", recording.name, size(MAX_AUDIO_BYTES)));
    }
    const body = new FormData();
    body.set("model", model);
    if (language.read()) body.set("language", language.read());
    body.set("file", recording);
    /** @type {{text: string}} */
    const { text: transcript } = await infer("/v1/audio/transcriptions", body);
    return h(
      "section",
      { class: "card stack" },
      h(
        "div",
        { class: "row spread" },
        h("h2", null, t("Transcript")),
        copyButton(() => transcript),
      ),
      h("p", { class: "transcript" }, transcript || muted(t("No speech was found."))),
      muted(t("Generated by AI. It may be wrong.")),
    );
  }
  const picker = h("div", { class: "drop" }, filePicker(t("Choose a recording"), take), chosen);
  const purpose = t("A speech model writes down what is said in a recording.");
  return { inputs: [picker, language.element], verb: t("Transcribe"), purpose, run };
}
