// Calls to the server, and the stream that keeps their results current.
import { type Query, QueryClient, queryOptions, useQuery } from "@tanstack/react-query";
import { createContext, useContext, useSyncExternalStore } from "react";
import type { components } from "./schema";

export type Schema = components["schemas"];
export type Topic = "jobs" | "allocations" | "nodes" | "models" | "tenants";

export class APIError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

// A tab keeps its token until it is closed. A new tab asks the open ones, so that no token outlives the browser.
const tabs = new BroadcastChannel("login");
export const token = () => sessionStorage.getItem("token") ?? "";

function keepToken(secret: string) {
  sessionStorage.setItem("token", secret);
  queries.removeQueries({ type: "inactive" });
  void queries.resetQueries();
}

export function setToken(secret: string) {
  keepToken(secret);
  tabs.postMessage({ secret });
}

tabs.onmessage = ({ data }: MessageEvent<{ secret?: string }>) => {
  if (data.secret === undefined && token()) tabs.postMessage({ secret: token() });
  if (data.secret === "" || (data.secret && !token())) keepToken(data.secret);
};
export const askTabsForToken = () => tabs.postMessage({});

/** A template tag that escapes each value for a URL. */
export const url = (text: TemplateStringsArray, ...values: (string | number)[]) =>
  String.raw(text, ...values.map(encodeURIComponent));

/** Sends a request with the token. It throws an APIError unless the response is a success. */
export async function request(path: string, init: RequestInit = {}, secret = token()): Promise<Response> {
  const headers: HeadersInit = secret ? { "X-Nomad-Token": secret } : {};
  const response = await fetch(path, { cache: "no-store", headers, ...init }).catch((error: Error) => {
    throw init.signal?.aborted ? error : new APIError(0, "The server does not respond.");
  });
  if (!response.ok) throw new APIError(response.status, (await response.text()).trim() || response.statusText);
  return response;
}

export async function call<T = unknown>(method: string, path: string, body?: unknown): Promise<T> {
  const text = await (await request(path, { method, body: JSON.stringify(body) })).text();
  return text ? JSON.parse(text) : (undefined as T);
}

const keepDownload = 60_000; // milliseconds for the browser to save it

/** Saves a response as a file. A plain link could not send the token. */
export async function save(path: string, name: string) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(await (await request(path)).blob());
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), keepDownload);
}

/** Calls back with each piece of text in a streamed response. */
export async function readStream(response: Response, receive: (text: string) => void) {
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) receive(piece.value);
}

const lasting = (error: unknown) => error instanceof APIError && error.status >= 400 && error.status < 500;

export const queries = new QueryClient({
  defaultOptions: {
    // The browser's idea of being offline says nothing about a server on this machine.
    queries: { networkMode: "always", gcTime: 60_000, retry: false, refetchOnWindowFocus: false },
    mutations: { networkMode: "always" },
  },
});

// The stream announces the changes after this index, so a summary need not wait for them. It is 0 without a stream.
let seen = 0;
const withSeen = (path: string) =>
  seen && path.startsWith("/v1/console/") ? `${path}${path.includes("?") ? "&" : "?"}seen=${seen}` : path;

/** Describes a read that is repeated when one of the topics changes, and also at an interval in milliseconds. */
export const read = <T>(path: string, topics: Topic[] = [], interval?: number) =>
  queryOptions({
    queryKey: [path],
    queryFn: async ({ signal }) => (await request(withSeen(path), { signal })).json() as Promise<T>,
    meta: { topics },
    refetchInterval: ({ state }) => (state.error && !lasting(state.error) ? 3000 : (interval ?? false)),
  });

export const useRead = <T>(path: string, topics?: Topic[], interval?: number) =>
  useQuery(read<T>(path, topics, interval));

// A read in progress may miss a change. It is repeated afterward, because canceling it could starve a busy page.
const outdated = new WeakSet<object>();

function refresh(query: Pick<Query, "state" | "queryKey">) {
  if (query.state.fetchStatus === "idle") void queries.invalidateQueries({ queryKey: query.queryKey });
  else outdated.add(query);
}

queries.getQueryCache().subscribe(({ query }) => {
  if (query.state.fetchStatus === "idle" && outdated.delete(query)) refresh(query);
});

/** Repeats the reads that depend on one of the topics, or all reads. */
export function refreshAll(topics?: string[]) {
  for (const query of queries.getQueryCache().getAll()) {
    if (!topics || (query.meta?.topics as Topic[]).some((topic) => topics.includes(topic))) refresh(query);
  }
}

export type Connection = { state: "live" | "leaderless" | "lost"; since: number };
let connection: Connection = { state: "live", since: Date.now() };
const watchers = new Set<() => void>();

function setConnection(state: Connection["state"]) {
  if (state === connection.state) return;
  connection = { state, since: connection.state === "live" ? Date.now() : connection.since };
  watchers.forEach((notify) => notify());
}

function watchConnection(notify: () => void) {
  watchers.add(notify);
  return () => watchers.delete(notify);
}

export const useConnection = () => useSyncExternalStore(watchConnection, () => connection);

export const pause = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));

const maxSilence = 10_000; // the server writes every three seconds

async function followOnce(stop: AbortSignal) {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), maxSilence);
  let rest = "";
  let current = false; // whether all reads have been repeated since the stream began or lacked a leader
  try {
    const response = await request("/v1/console/stream", { signal: AbortSignal.any([stop, silence.signal]) });
    await readStream(response, (text) => {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), maxSilence);
      const lines = (rest + text).split("\n");
      rest = lines.pop()!;
      for (const line of lines) {
        const changes: Schema["console.Changes"] = JSON.parse(line);
        seen = changes.Index;
        setConnection(changes.Leader ? "live" : "leaderless");
        if (changes.Leader) refreshAll(current ? (changes.Topics ?? []) : undefined);
        current = changes.Leader;
      }
    });
  } finally {
    seen = 0;
    clearTimeout(timer);
  }
}

/** Follows the region's changes while the tab is visible. It returns a function that stops. */
export function follow(): () => void {
  let stop = new AbortController();
  let lastDrop = 0;
  async function restart() {
    stop.abort();
    const { signal } = (stop = new AbortController());
    while (!document.hidden && !signal.aborted) {
      const error = await followOnce(signal).catch((error: unknown) => error);
      if (signal.aborted) return;
      if (error instanceof APIError && error.status === 403) refreshAll(); // the session leads to the login page
      // A browser drops its connections whenever the machine's network changes, so one retry goes unannounced.
      if (Date.now() - lastDrop > 2 * maxSilence) {
        lastDrop = Date.now();
        continue;
      }
      lastDrop = Date.now();
      setConnection("lost");
      await pause(1000 + 1000 * Math.random());
    }
  }
  void restart();
  document.addEventListener("visibilitychange", restart);
  return () => {
    document.removeEventListener("visibilitychange", restart);
    stop.abort();
  };
}

export const SessionContext = createContext<Schema["api.Session"]>(null!);
export const useSession = () => useContext(SessionContext);
export const may = (holder: { May: string[] | null }, ...anyOf: string[]) => anyOf.some((c) => holder.May?.includes(c));
