// The AI SDK's providers for other vendors, told only where Izar is. `tests/clients/run ai-sdk-providers`.

import assert from "node:assert/strict";
import { createAnthropic } from "@ai-sdk/anthropic";
import { createCohere } from "@ai-sdk/cohere";
import { createDeepSeek } from "@ai-sdk/deepseek";
import { generateText, rerank, streamText, tool } from "ai";
import { z } from "zod";

const { IZAR_URL, IZAR_KEY: apiKey, IZAR_RERANKER } = process.env;
const models = {
  anthropic: createAnthropic({ baseURL: `${IZAR_URL}/anthropic/v1`, apiKey })("deepseek-chat"),
  deepseek: createDeepSeek({ baseURL: IZAR_URL, apiKey })("deepseek-chat"),
};
const ask = { prompt: "What is the capital of France?", maxOutputTokens: 100, temperature: 0, maxRetries: 0 };
const weather = tool({
  description: "Tells the weather in a city.",
  inputSchema: z.object({ city: z.string().max(20) }),
});

const tests = {
  async cohere_rerank() {
    const model = createCohere({ baseURL: `${IZAR_URL}/v2`, apiKey }).reranking(IZAR_RERANKER);
    const documents = ["Paris is a city.", "", "Owls live in trees."];
    const { rerankedDocuments } = await rerank({ model, query: "Where do owls live?", documents });
    assert.deepEqual(rerankedDocuments, [documents[2], documents[0], ""]);
  },
};
for (const [name, model] of Object.entries(models)) {
  tests[`${name}_text_and_stream`] = async () => {
    const { text } = await generateText({ model, ...ask });
    assert.match(text, /Paris/);
    assert.equal(await streamText({ model, ...ask }).text, text);
  };
  tests[`${name}_tools`] = async () => {
    const calls = await streamText({ model, ...ask, tools: { weather }, toolChoice: "required" }).toolCalls;
    assert.equal(typeof calls[0].input.city, "string");
  };
  tests[`${name}_cached_tokens`] = async () => {
    const long = { model, ...ask, system: "You are a careful assistant. ".repeat(20), maxOutputTokens: 1 };
    await generateText(long);
    assert.ok((await generateText(long)).usage.inputTokenDetails.cacheReadTokens > 0);
  };
}

for (const [name, test] of Object.entries(tests)) {
  try {
    await test();
    console.log(`ok ${name}`);
  } catch (error) {
    console.log(`not ok ${name}: ${String(error).replace(/\s+/g, " ").slice(0, 500)}`);
  }
}
