// @ts-check
// The playground: a chat with any model of a project's key, or with two side by side, through the ordinary API.

import { Answer } from "./answer.js";
import { Refusal, everything } from "./api.js";
import { attachments, preview } from "./attachments.js";
import { button, form, h } from "./dom.js";
import { amount, choice, converted, filled, grid, lines, more, text } from "./forms.js";
import { copySources } from "./formula.js";
import { reworded } from "./messages.js";
import { failure, panel } from "./parts.js";
import { may, servedModels, withKey } from "./project-key.js";
import { t } from "./text.js";

/** The default length of answers under a token quota. Without one, a request would reserve the whole context. */
const QUOTA_TOKENS = 512;
/** With these statuses, the same attachments would be refused again. */
const UNACCEPTABLE = [400, 413];

/**
 * A chat outlasts visits to other pages, but not its key or its session.
 * @type {WeakMap<State, ReturnType<typeof playground>>}
 */
const kept = new WeakMap();

/** @param {State} state @param {string} [store] The knowledge base to ask. */
export const chat = (state, store) =>
  withKey(state, "chat", (key) => {
    const last = kept.get(state);
    const box = last?.key === key.id ? last : playground(key, state.roles.length > 0);
    kept.set(state, box);
    return {
      fixed: panel(
        () => box.offer(key, store),
        (hasModels) => [
          !hasModels && h("p", { class: "warning" }, t("No language model is deployed for this key.")),
          box.element,
        ],
      ).element,
    };
  });

/** @param {OwnKey} key @param {boolean} mayExplain */
function playground(key, mayExplain) {
  /** @type {Fields[][]} The messages of each side, so that no model reads the other's answers. */
  let histories = [[]];
  /** @type {AbortController[]} */
  let running = [];
  const abort = () => running.forEach((controller) => controller.abort());
  const [settings, files] = [parameters(key), attachments()];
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

  async function submit() {
    if (running.length > 0) return;
    const [words, attached, models] = [prompt.read(), files.take(), settings.chosenModels()];
    const parts = attached.map((one) => one.part);
    const question = { role: "user", content: parts.length > 0 ? [{ type: "text", text: words }, ...parts] : words };
    // A model that joins later continues the first one's conversation.
    const sides = (histories = models.map((_, side) => histories[side] ?? [...histories[0]]));
    const answers = models.map(() => new Answer({ explain: mayExplain, open: may(key, "documents") }, follow));
    const shown = answers.map((answer) => answer.element);
    log.append(
      h("div", { class: "question" }, h("div", { class: "row" }, attached.map(preview)), words),
      shown.length > 1 ? h("div", { class: "sides" }, shown) : shown[0],
    );
    running = models.map(() => new AbortController());
    [start.hidden, stop.hidden, prompt.input.value, followed] = [true, false, "", 0];
    prompt.input.focus();
    follow();

    /** @param {Answer} answer @param {number} side */
    async function ask(answer, side) {
      try {
        await answer.stream(settings.request(models[side], [...sides[side], question]), running[side]);
        sides[side].push(question, { role: "assistant", content: answer.text });
      } catch (error) {
        if (running[side].signal.reason?.name !== "AbortError")
          answer.element.append(failure(explanation(error, attached)));
        if (sides === histories && !prompt.input.value) {
          prompt.input.value = words;
          if (!(error instanceof Refusal && UNACCEPTABLE.includes(error.status))) files.putBack(attached);
        }
        follow();
      }
    }
    await Promise.all(answers.map(ask));
    [running, start.hidden, stop.hidden] = [[], false, true];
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
      files.element,
      prompt.element,
      h("div", { class: "row end" }, button(t("New chat"), clear), files.pickers, start, stop),
    ),
    settings.element,
  );
  /** @param {OwnKey} now The same key, whose operations may have changed. @param {string} [store] */
  function offer(now, store) {
    key = now;
    return settings.offer(now, store);
  }
  return { key: key.id, element, offer };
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

/** @param {OwnKey} key */
function parameters(key) {
  const [models, store] = [choice(t("Deployment"), [], "", { required: true }), choice(t("Knowledge base"), [])];
  // A key may be allowed to use what it may not list.
  const model = may(key, "models") ? models : text(t("Deployment"), key.policy.models?.[0], { required: true });
  const others = choice(t("Compare with"), []);
  const other = may(key, "models") ? others : text(t("Compare with"), "", { placeholder: t("none") });
  const chosenModels = () => (other.read() ? [model.read(), other.read()] : [model.read()]);
  const system = lines(t("System prompt"), "", { rows: 4 });
  const usual = { placeholder: t("default") };
  const hasQuota = (key.policy.tokens_per_day ?? key.project.policy.tokens_per_day) !== null;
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
   * Fills the lists. Returns whether there may be a model.
   * @param {OwnKey} now
   * @param {string} [chosen]
   */
  async function offer(now, chosen) {
    const usable = (await servedModels(now)).filter((one) => one.ready !== undefined || one.parent);
    models.offer(
      usable.map((one) => one.id),
      models.read() || usable.find((one) => one.ready)?.id,
    );
    others.offer([["", t("none")], ...usable.map((one) => one.id)]);
    store.element.hidden = !may(now, "search");
    /** @param {Store[]} all */
    const fill = (all) => store.offer([["", t("none")], ...all.map((one) => [one.id, one.name || one.id])], chosen);
    // This list needs a quorum, which a chat may not, so only a chosen knowledge base waits for it.
    const listed =
      may(now, "search") && everything("/v1/vector_stores").then(fill, () => store.offer([["", t("unavailable")]]));
    if (chosen) await listed;
    return usable.length > 0 || model !== models;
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
  );
  return { element, chosenModels, request, offer };
}
