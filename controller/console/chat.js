// @ts-check
// The playground's chat: with any model of a project's key, or with two side by side, through the ordinary API.

import { Answer } from "./answer.js";
import { Refusal, everything } from "./api.js";
import { attachments, preview } from "./attachments.js";
import { isStoppedRow } from "./deployments.js";
import { button, form, h } from "./dom.js";
import { showExamples } from "./examples.js";
import { amount, choice, converted, filled, grid, lines, more, text } from "./forms.js";
import { copySources } from "./formula.js";
import { icon } from "./icons.js";
import { deploymentHash } from "./kinds.js";
import { reworded } from "./messages.js";
import { failure, panel } from "./parts.js";
import { deployLink, may, modelNameField, servedModels } from "./project-key.js";
import { t } from "./text.js";

/** @typedef {import("./attachments.js").Attachment} Attachment */
/** @typedef {{store?: string, model?: string}} Wanted The knowledge base and the model that the address names. */

/** The default length of answers under a token quota. Without one, a request would reserve the whole context. */
const QUOTA_TOKENS = 512;
/** With these statuses, the same attachments would be refused again. */
const UNACCEPTABLE = [400, 413];
const NO_MODEL = t("No language model is deployed for this key.");

/**
 * A chat outlasts visits to other pages, but not its key or its session.
 * @type {WeakMap<State, ReturnType<typeof conversation>>}
 */
const kept = new WeakMap();

/** @param {State} state @param {OwnKey} key @param {Wanted} wanted */
export function chat(state, key, wanted) {
  const last = kept.get(state);
  const box = last?.key === key.id ? last : conversation(state, key);
  kept.set(state, box);
  /** @param {string} problem */
  function draw(problem) {
    // Whoever came to try a model can type at once.
    if (wanted.model) requestAnimationFrame(box.focus);
    const next = problem === NO_MODEL && deployLink(state);
    return [problem && h("p", { class: "warning row" }, problem, next), box.element];
  }
  return panel(() => box.offer(key, wanted), draw).element;
}

/** @param {State} state @param {OwnKey} key */
function conversation(state, key) {
  const isAdministrator = state.roles.length > 0;
  /** @type {Fields[][]} The messages of each side, so that no model reads the other's answers. */
  let histories = [[]];
  /** @type {AbortController[]} */
  let running = [];
  const abort = () => running.forEach((controller) => controller.abort());
  const [settings, files] = [parameters(state, key), attachments()];
  const log = h("div", {
    class: "log",
    role: "log",
    tabindex: 0,
    "aria-label": t("Conversation"),
    oncopy: copySources,
  });
  const prompt = lines(t("Message"), "", {
    rows: 2,
    required: true,
    placeholder: t("Enter sends, Shift+Enter starts a new line"),
  });
  const start = h("button", { class: "primary" }, t("Send"));
  const stop = button(t("Stop"), abort, { hidden: true });
  prompt.input.onpaste = ({ clipboardData }) => {
    // Office programs copy a picture along with every text.
    if (clipboardData && !clipboardData.types.includes("text/plain")) files.paste([...clipboardData.files]);
  };
  prompt.input.onkeydown = (event) => {
    // With an input method, Enter also picks a word. Safari reports that only by the key code.
    if (event.key !== "Enter" || event.shiftKey || event.isComposing || event.keyCode === 229) return;
    event.preventDefault();
    element.requestSubmit();
  };

  // The log follows the answer until its reader scrolls up.
  let followed = 0;
  function follow() {
    if (log.scrollTop < Math.min(followed, log.scrollHeight - log.clientHeight) - 1) return;
    log.scrollTop = log.scrollHeight;
    followed = log.scrollTop;
  }

  function submit() {
    if (running.length > 0) return;
    const [words, attached] = [prompt.read(), files.take()];
    log.append(h("div", { class: "question" }, h("div", { class: "row" }, attached.map(preview)), words));
    prompt.input.value = "";
    respond(words, attached);
  }

  /** Asks each chosen model. @param {string} words @param {Attachment[]} attached */
  async function respond(words, attached) {
    const models = settings.chosenModels();
    const parts = attached.map((one) => one.part);
    const question = { role: "user", content: parts.length > 0 ? [{ type: "text", text: words }, ...parts] : words };
    const earlier = histories;
    // A model that joins later continues the first one's conversation.
    const sides = (histories = models.map((_, side) => [...(earlier[side] ?? earlier[0])]));
    const answers = models.map(() => new Answer({ explain: isAdministrator, open: may(key, "documents") }, follow));
    const elements = answers.map((answer) => answer.element);
    const shown = elements.length > 1 ? h("div", { class: "sides" }, elements) : elements[0];
    // Only the last question can be asked again, because later ones build on its answer.
    log.querySelectorAll(".retry").forEach((one) => one.remove());
    log.append(shown);
    running = models.map(() => new AbortController());
    start.hidden = true;
    stop.hidden = false;
    followed = 0;
    prompt.input.focus();
    follow();

    /** @param {Answer} answer @param {number} side */
    async function ask(answer, side) {
      const keep = () => sides[side].push(question, { role: "assistant", content: answer.text });
      try {
        await answer.stream(settings.request(models[side], [...sides[side], question]), running[side]);
        keep();
      } catch (error) {
        if (running[side].signal.reason?.name === "AbortError") {
          answer.markStopped();
          if (answer.text) return void keep();
        } else {
          answer.element.append(failure(explanation(error, attached)), startHint(state, models[side]) || "");
        }
        if (sides === histories && !prompt.input.value) {
          prompt.input.value = words;
          if (!(error instanceof Refusal && UNACCEPTABLE.includes(error.status))) files.putBack(attached);
        }
      }
    }
    function retry() {
      // A failure has put the question back into the box.
      if (prompt.input.value === words) prompt.input.value = "";
      files.remove(attached);
      histories = earlier;
      shown.remove();
      respond(words, attached);
    }
    await Promise.all(answers.map(ask));
    answers.forEach((answer) => answer.offerActions(retry));
    running = [];
    start.hidden = false;
    stop.hidden = true;
    follow();
  }

  function clear() {
    abort();
    histories = [[]];
    log.replaceChildren();
  }

  const element = form(
    { class: "playground" },
    submit,
    h(
      "div",
      { class: "card chat" },
      log,
      h("div", { class: "empty" }, icon("bubble"), h("p", null, t("Ask a question to try the model."))),
      files.element,
      prompt.element,
      h(
        "div",
        { class: "row end" },
        h("div", { class: "row first" }, files.pickers),
        button(t("New chat"), clear),
        start,
        stop,
      ),
    ),
    settings.element,
  );
  /** @param {OwnKey} now The same key, whose operations may have changed. @param {Wanted} wanted */
  function offer(now, wanted) {
    key = now;
    return settings.offer(now, wanted);
  }
  return { key: key.id, element, offer, focus: () => prompt.input.focus() };
}

/** The way on from a request for a stopped model. @param {State} state @param {string} name */
function startHint({ roles, site }, name) {
  const isStopped = roles.length > 0 && site.deployments.rows.some((row) => row.name === name && isStoppedRow(row));
  return isStopped && h("a", { href: deploymentHash(name) }, t("{0} is stopped. Start it on its page.", name));
}

/** @param {unknown} error @param {{name: string}[]} attached */
function explanation(error, attached) {
  if (!(error instanceof Refusal)) return t("The connection was lost. Send the message again.");
  if (attached.length === 0)
    return { message: t("The server refused this message: {0}", error.message), original: error.original };

  // The server names a part by its place. The first part is the text.
  const [, place, reason] = /^`messages\[\d+\]\.content\[(\d+)\][\w.]*`: (.*)/s.exec(error.english) ?? [];
  const file = attached[Number(place) - 1];
  const { message, original } = file ? reworded({ message: reason, status: error.status }) : error;
  const cause = file ? `${file.name}: ${message}` : message;
  return { message: t("The server refused this message with its attachments: {0}", cause), original };
}

/** @param {State} state @param {OwnKey} key */
function parameters(state, key) {
  const [models, store] = [choice(t("Deployment"), [], "", { required: true }), choice(t("Knowledge base"), [])];
  // A key may be allowed to use what it may not list.
  const model = may(key, "models") ? models : modelNameField(state, key, "chat");
  const others = choice(t("Compare with"), []);
  const other = may(key, "models") ? others : text(t("Compare with"), "", { placeholder: t("none") });
  const chosenModels = () => (other.read() ? [model.read(), other.read()] : [model.read()]);
  const system = lines(t("System prompt"), "", { rows: 4 });
  const usual = { placeholder: t("default") };
  const hasQuota = (key.budgets?.[0] ?? key.policy.tokens_per_day ?? key.project.policy.tokens_per_day) !== null;
  const thinking = choice(t("Thinking"), [
    ["", t("default")],
    ["on", t("on")],
    ["off", t("off")],
  ]);
  const basic = {
    max_tokens: amount(t("Token limit"), hasQuota ? QUOTA_TOKENS : null, { ...usual, min: 1 }),
    thinking: converted(thinking, (value) => (value ? value === "on" : null)),
    temperature: amount("temperature", null, { ...usual, max: 2, step: "any" }),
    top_p: amount("top_p", null, { ...usual, max: 1, step: "any" }),
  };
  const penalty = { ...usual, min: -2, max: 2, step: "any" };
  const rare = {
    seed: amount("seed", null, usual),
    top_k: amount("top_k", null, usual),
    presence_penalty: amount("presence_penalty", null, penalty),
    frequency_penalty: amount("frequency_penalty", null, penalty),
    stop: text("stop"),
  };

  /** @param {string} name @param {Fields[]} messages */
  const request = (name, messages) => ({
    model: name,
    ...filled({ ...basic, ...rare }),
    messages: system.read().trim() ? [{ role: "system", content: system.read() }, ...messages] : messages,
    ...(store.read() && { file_search: { vector_store_ids: [store.read()] } }),
  });

  /**
   * Fills the lists. Returns why there is no model to ask, or an empty text.
   * @param {OwnKey} now
   * @param {Wanted} wanted
   */
  async function offer(now, { store: chosen, model: named }) {
    const usable = (await servedModels(now)).filter((one) => one.ready !== undefined || one.parent);
    models.offer(
      usable.map((one) => one.id),
      named || models.read() || usable.find((one) => one.ready)?.id,
    );
    if (named && model !== models) model.input.value = named;
    others.offer([["", t("none")], ...usable.map((one) => one.id)]);
    store.element.hidden = !may(now, "search");
    /** @param {Store[]} all */
    const fill = (all) => store.offer([["", t("none")], ...all.map((one) => [one.id, one.name || one.id])], chosen);
    // This list needs a quorum, which a chat may not, so only a chosen knowledge base waits for it.
    const listed =
      may(now, "search") && everything("/v1/vector_stores").then(fill, () => store.offer([["", t("unavailable")]]));
    if (chosen) await listed;
    if (usable.length === 0 && model === models) return NO_MODEL;
    return named && model.read() !== named ? t("This key cannot use {0}.", named) : "";
  }
  const element = h(
    "div",
    { class: "card stack parameters" },
    model.element,
    other.element,
    store.element,
    system.element,
    grid(basic),
    more(rare),
    button(t("View code"), () => model.input.reportValidity() && showExamples("chat", model.read())),
  );
  return { element, chosenModels, request, offer };
}
