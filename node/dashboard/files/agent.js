// The way to the agent: the pass, requests, the stream, and how old all is that it said.

const STALE_SECONDS = 5; // the agent speaks every second, and every third when that costs it much
const SILENT_MS = 8000; // then the stream is begun anew
const AGAIN_MS = 1000;

// `parts` as node/dashboard/feed.py makes them; `seen`: when each was last true, by the agent's clock.
export const state = { parts: {}, seen: {}, owner: false, link: "connecting" };

let token, pass, stream;
let life = document.querySelector("meta[name=life]").content;
let behind = 0; // seconds that the agent's clock is behind ours, at least

// By the agent's clock. Frames that lay in a buffer while this tab slept are old by it, as they should be.
export const now = () => Date.now() / 1000 - behind;
export const age = (part) => now() - (state.seen[part] ?? -Infinity);
export const isLive = () => state.link === "open" && age("status") < STALE_SECONDS;

// What a tab asks by itself, it asks the more seldom the longer the answer took: a search may read a million names.
export const dueAgain = (began) => Date.now() + Math.max(3000, 100 * (Date.now() - began));

// The token leaves the address, so that it is in no screenshot, and stays with this tab.
export function takeToken() {
  token = new URLSearchParams(location.hash.slice(1)).get("token") ?? token;
  history.replaceState(null, "", location.pathname);
  try {
    if (token) sessionStorage.token = token;
    token = sessionStorage.token;
  } catch {
    // a browser that keeps nothing needs the address again after a reload
  }
  pass = undefined;
}

async function hashed(text) {
  const digest = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(text));
  return [...new Uint8Array(digest)].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

class Refused extends Error {}

// node/dashboard/tokens.py says what a pass is.
export async function request(path, options = {}) {
  for (let again = true; ; again = false) {
    const used = life;
    const shown = await (pass ??= token && hashed(token).then((key) => hashed(used + key)));
    const response = await fetch(`api/${path}`, { ...options, headers: { Authorization: `Bearer ${shown}` } }).catch((problem) => {
      throw problem.name === "AbortError" ? problem : new Error("the agent does not answer");
    });
    if (response.ok) return response;
    const refusal = await response.json().catch(() => ({ error: `the agent answered ${response.status}` }));
    if (response.status !== 401) throw new Error(refusal.error);
    if (!token || refusal.life === used) throw new Refused(refusal.error);
    if (!again) throw new Error(refusal.error);
    [life, pass] = [refusal.life, undefined];
  }
}

async function* pieces(response, end) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", read; !(read = await reader.read()).done; ) {
    const whole = (rest + read.value).split(end);
    rest = whole.pop();
    yield* whole;
  }
}

// A request of the local socket; its last answer. `onRow` gets those before it.
export async function ask(command, fields, { signal, onRow } = {}) {
  const response = await request("ask", { method: "POST", body: JSON.stringify({ do: command, ...fields }), signal });
  let last;
  for await (const text of pieces(response, "\n")) {
    const line = JSON.parse(text);
    if (line.error) throw new Error(line.error);
    if (!line.more) return line.answer ?? last;
    onRow?.((last = line.answer));
  }
  throw new Error("the agent stopped before it had answered");
}

// Server-sent events, read with `fetch`: an EventSource can send no header.
async function listen(signal, heard) {
  const asked = Date.now() / 1000;
  let parts = {};
  for await (const frame of pieces(await request("stream", { signal }), "\n\n")) {
    const [, name, data] = frame.match(/^event: (\w+)\ndata: (.*)$/s);
    const facts = JSON.parse(data);
    if (name === "hello") [behind, state.owner] = [asked - facts.now, facts.owner];
    else if (name !== "tick") parts[name] = facts;
    else if (parts.status) {
      behind = Math.min(behind, Date.now() / 1000 - facts.now);
      Object.assign(state, { parts: { ...state.parts, ...parts }, seen: { ...state.seen, ...facts.seen }, link: "open" });
      heard();
    }
  }
}

// Follows the agent while this tab is seen; a tab that nobody sees costs it nothing. Call it again when that changes.
export async function follow(changed) {
  stream?.abort();
  const mine = (stream = new AbortController());
  state.link = "connecting";
  changed();
  while (!document.hidden && !mine.signal.aborted) {
    const attempt = new AbortController();
    const end = () => attempt.abort();
    let watch = setTimeout(end, SILENT_MS);
    let ended = false;
    mine.signal.onabort = end;
    try {
      await listen(attempt.signal, () => {
        clearTimeout(watch);
        if (isLive()) ended = true;
        watch = setTimeout(end, isLive() ? SILENT_MS : AGAIN_MS);
        changed();
      });
    } catch (problem) {
      ended = false;
      if (!mine.signal.aborted) state.link = problem instanceof Refused ? "refused" : "lost";
    }
    clearTimeout(watch);
    if (ended) continue; // as every stream does after a while
    changed();
    if (state.link === "refused") return;
    await new Promise((resolve) => setTimeout(resolve, AGAIN_MS));
  }
}
