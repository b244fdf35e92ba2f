// A chat box that streams from any deployment through the ordinary API, and shows how fast it answers.

import { Refusal, send, session } from "./api.js";
import { button, field, form, h, patch } from "./dom.js";
import { number, t } from "./text.js";

/** Streams send something every 15 s. After this time without a byte, the controller is gone. */
const SILENCE_MS = 40_000;

/** Returns the box, and a function that tells it the names of deployments. */
export function chat() {
  let [messages, running, frame] = [[], null, null];
  const log = h("div", { class: "log", role: "log" });
  const names = h("datalist", { id: "deployments" });
  const model = h("input", { name: "model", list: "deployments", required: true, autocomplete: "off" });
  const prompt = h("textarea", { name: "prompt", rows: 2, required: true, onkeydown: sendOnEnter });
  const start = h("button", { class: "primary" }, t("Send"));
  const stop = button(t("Stop"), () => running.abort(), { hidden: true });
  // A token of the identity provider does not work for inference.
  const needsKey = !session.secret.startsWith("sk-izar-");
  const key = h("input", { name: "key", type: "password", autocomplete: "off", required: needsKey });

  async function submit(values) {
    if (running) return;
    const question = { role: "user", content: values.prompt };
    const [thought, text, figures] = ["thought", "text", "muted"].map((kind) => h("div", { class: kind }));
    const answer = h("div", { class: "answer" }, thought, text, figures);
    log.append(h("div", { class: "question" }, values.prompt), answer);
    prompt.value = "";
    [running, start.hidden, stop.hidden] = [new AbortController(), true, false];
    const history = messages;
    try {
      const body = { model: values.model, messages: [...history, question] };
      await stream(body, values.key.trim() || undefined, running, (delta, speed) => {
        thought.append(delta.reasoning_content ?? "");
        text.append(delta.content ?? "");
        figures.replaceChildren(...speed);
        scrollDown();
      });
      history.push(question, { role: "assistant", content: text.textContent });
    } catch (error) {
      const reason = error instanceof Refusal ? error.message : t("The connection was lost. Send the message again.");
      if (running.signal.reason?.name !== "AbortError") answer.append(h("p", { class: "error" }, reason));
      prompt.value ||= values.prompt;
    }
    [running, start.hidden, stop.hidden] = [null, false, true];
  }

  /** Scrolling lays out the whole answer. Doing that for each of many tokens that arrive at once would freeze the page. */
  function scrollDown() {
    cancelAnimationFrame(frame);
    frame = requestAnimationFrame(() => (log.scrollTop = log.scrollHeight));
  }

  function clear() {
    running?.abort();
    messages = [];
    log.replaceChildren();
  }

  const element = form({ class: "card chat" }, submit,
    h("div", { class: "row" },
      field(t("Deployment"), model), names, field(t("API key"), key), button(t("New chat"), clear)),
    log,
    h("div", { class: "row" }, field(t("Message"), prompt), start, stop));

  function offer(all) {
    const deployments = all.filter((one) => one.architecture !== "bert");
    if (!names.hasChildNodes()) model.value ||= deployments.find((one) => one.ready > 0)?.name ?? "";
    patch(names, deployments.map((one) => h("option", { value: one.name })));
  }
  return { element, offer };
}

function sendOnEnter(event) {
  // With an input method, Enter also picks a word. Safari reports that only by the key code.
  if (event.key !== "Enter" || event.shiftKey || event.isComposing || event.keyCode === 229) return;
  event.preventDefault();
  event.target.form.requestSubmit();
}

/** Calls `show` with each piece of the answer, and with the speed so far. */
async function stream(request, secret, controller, show) {
  const body = { ...request, stream: true, stream_options: { include_usage: true } };
  const sentMs = performance.now();
  const response = await send("POST", "/v1/chat/completions", { body, secret, signal: controller.signal });
  const link = h("a", { href: `#requests/${response.headers.get("X-Request-Id")}` }, t("Explain"));
  let [firstMs, lastMs, tokens] = [null, null, 0];
  for await (const data of events(response, controller)) {
    if (data === "[DONE]") return;
    const { choices, usage, error } = JSON.parse(data);
    if (error) throw new Refusal(500, error.message);
    const delta = choices[0]?.delta ?? {};
    if (delta.content || delta.reasoning_content) {
      lastMs = performance.now();
      firstMs ??= lastMs;
      tokens += 1;
    }
    // Until the exact number arrives, each piece counts as one token.
    tokens = usage?.completion_tokens ?? tokens;
    const rate = lastMs > firstMs ? (1000 * (tokens - 1)) / (lastMs - firstMs) : null;
    const firstToken = number(firstMs && Math.round(firstMs - sentMs));
    show(delta, [t("{0} tokens · {1} tokens/s · first token after {2} ms", tokens, number(rate), firstToken), " · ", link]);
  }
  throw new Error("the stream ended early");
}

/** The data of each server-sent event. */
async function* events(response, controller) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const watchdog = setTimeout(() => controller.abort(new Error("silence")), SILENCE_MS);
    const { value, done } = await reader.read().finally(() => clearTimeout(watchdog));
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    yield* lines.filter((line) => line.startsWith("data:")).map((line) => line.slice(5).trim());
  }
}
