import { keepPreviousData, QueryClientProvider, useQuery } from "@tanstack/react-query";
import { Component, lazy, type ReactNode, Suspense, useEffect, useState } from "react";
import { createRoot } from "react-dom/client";
import {
  APIError,
  follow,
  may,
  queries,
  read,
  type Schema,
  SessionContext,
  setToken,
  url,
  useConnection,
  useRead,
  useSession,
} from "./api";
import { clock } from "./format";
import { Editor } from "./pages/editor";
import { Allocation, Job, Jobs } from "./pages/jobs";
import { ConfirmLogin, finishLogin, Login, type Offer } from "./pages/login";
import { Model, Models } from "./pages/models";
import { Node, Nodes } from "./pages/nodes";
import { Access } from "./pages/access";
import { Overview } from "./pages/overview";
import { Queue } from "./pages/queue";
import { Recovery } from "./pages/recovery";
import { Runs } from "./pages/runs";
import { Tenants } from "./pages/tenants";
import { Dialog, Empty, Load, Page, Problem } from "./parts";
import { Link, navigate, pathOf, useAddress } from "./router";
import "./style.css";

const Terminal = lazy(() => import("./pages/terminal"));

// The pages, with the capability that each needs.
const pages = [
  ["Overview", "", ""],
  ["Models", "models", "model:read"],
  ["Runs", "runs", "list-jobs"],
  ["Queue", "queue", "list-jobs"],
  ["Jobs", "jobs", "list-jobs"],
  ["Nodes", "nodes", "node:read"],
  ["Tenants", "tenants", "list-jobs"],
  ["Access", "access", "model:infer"],
  ["Recovery", "recovery", "operator:read"],
];

function View({ address }: { address: URL }) {
  const [page = "", ...rest] = address.pathname.split("/").slice(2).map(decodeURIComponent);
  const name = rest.join("/");
  const at = name.lastIndexOf("@");
  const job =
    at < 0
      ? { id: name, namespace: address.searchParams.get("namespace") ?? "default" }
      : { id: name.slice(0, at), namespace: name.slice(at + 1) };
  switch (page) {
    case "":
      return <Overview />;
    case "models":
      return name ? <Model name={name.replace("/", "--")} /> : <Models />;
    case "jobs":
      return name ? <Job {...job} /> : <Jobs />;
    case "runs":
      return <Runs />;
    case "queue":
      return <Queue />;
    case "run":
      return <Editor {...job} />;
    case "allocations":
      return <Allocation id={name} />;
    case "terminal":
      return <Terminal alloc={name} />;
    case "nodes":
    case "clients":
      return name ? <Node id={name} /> : <Nodes />;
    case "tenants":
      return <Tenants />;
    case "access":
      return <Access />;
    case "recovery":
      return <Recovery />;
  }
  return (
    <Page title="No such page">
      <Empty>
        This address is not part of the console. <Link to="/ui/">Go to the overview.</Link>
      </Empty>
    </Page>
  );
}

function Search({ close }: { close: () => void }) {
  const session = useSession();
  const [text, setText] = useState("");
  const [chosen, setChosen] = useState(0);
  const found = useQuery({
    ...read<Schema["console.Note"][] | null>(url`/v1/console/search?q=${text}`),
    enabled: !!text.trim(),
    placeholderData: keepPreviousData,
  });
  const results = [
    ...pages
      .filter(
        ([title, , needs]) => title.toLowerCase().startsWith(text.toLowerCase()) && (!needs || may(session, needs)),
      )
      .map(([name, path]) => ({ name, detail: "page", to: `/ui/${path}` })),
    ...((text.trim() && found.data) || []).map((note) => ({
      name: note.Name,
      detail: [note.Kind, note.Namespace, note.Text].filter(Boolean).join(" · "),
      to: pathOf(note),
    })),
  ];
  const open = (to: string) => {
    close();
    navigate(to);
  };
  // Enter may be pressed before the results for the last letters have arrived.
  const [entered, setEntered] = useState(false);
  const settled = !text.trim() || !(found.isPending || found.isPlaceholderData);
  useEffect(() => {
    if (entered && settled && results[chosen]) open(results[chosen].to);
    if (settled) setEntered(false);
  }, [entered, settled]);
  useEffect(() => void document.getElementById(`result-${chosen}`)?.scrollIntoView({ block: "nearest" }), [chosen]);

  return (
    <Dialog label="Search" close={close} className="search">
      <input
        role="combobox"
        aria-label="Search"
        aria-expanded={results.length > 0}
        aria-controls="results"
        aria-activedescendant={results[chosen] && `result-${chosen}`}
        placeholder="Model, job, node, tenant or allocation ID"
        maxLength={80}
        value={text}
        onChange={(event) => {
          setText(event.target.value);
          setChosen(0);
        }}
        onKeyDown={(event) => {
          const step = { ArrowDown: 1, ArrowUp: results.length - 1 }[event.key];
          if (step && results.length) setChosen((chosen + step) % results.length);
          if (event.key === "Enter") setEntered(true);
          if (step || event.key === "Enter") event.preventDefault();
        }}
      />
      <ul id="results" role="listbox" aria-label="Results" hidden={!results.length}>
        {results.map(({ name, detail, to }, i) => (
          <li key={to} id={`result-${i}`} role="option" aria-selected={i === chosen} onClick={() => open(to)}>
            <b>{name}</b> <span className="muted">{detail}</span>
          </li>
        ))}
      </ul>
      {!results.length && found.isSuccess && <Empty>Nothing matches.</Empty>}
      <Problem error={found.error} />
    </Dialog>
  );
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => (prefersDark.matches ? "dark" : "light");
const applyTheme = () => (document.documentElement.dataset.theme = localStorage.getItem("theme") ?? systemTheme());

function switchTheme() {
  const next = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  if (next === systemTheme()) localStorage.removeItem("theme");
  else localStorage.setItem("theme", next);
  applyTheme();
}

function Banner() {
  const { state, since } = useConnection();
  return (
    <div role="status" className="banner">
      {state !== "live" && (
        <p>
          <b>{state === "lost" ? "The connection to the server is lost." : "This server has no leader."}</b> What you
          see is from {clock(since)}. The page recovers by itself.
        </p>
      )}
    </div>
  );
}

/** Keeps the navigation usable if a view fails, such as when its code is gone after an upgrade. */
class Boundary extends Component<{ children: ReactNode }, { error?: Error }> {
  state: { error?: Error } = {};
  static getDerivedStateFromError = (error: Error) => ({ error });
  render() {
    const { error } = this.state;
    if (!error) return this.props.children;
    return (
      <Page title="This view has failed" about="Reload the page to try again.">
        <Problem error={error} />
      </Page>
    );
  }
}

function Shell() {
  const session = useSession();
  const address = useAddress();
  const [searching, setSearching] = useState(false);
  useEffect(follow, []);
  useEffect(() => {
    function shortcut(event: KeyboardEvent) {
      const target = event.target as HTMLElement;
      const slash = event.key === "/" && !target.matches("input, textarea, select");
      const k = event.key === "k" && (event.metaKey || event.ctrlKey) && !target.closest(".xterm");
      if (slash || k) (event.preventDefault(), setSearching(true));
    }
    addEventListener("keydown", shortcut);
    return () => removeEventListener("keydown", shortcut);
  }, []);

  const section = address.pathname.split("/")[2];
  const current = { run: "jobs", terminal: "jobs", clients: "nodes" }[section] ?? section;
  return (
    <>
      <header>
        <Link to="/ui/" className="brand">
          <img src="/ui/icon.svg" alt="" /> rxvision <span className="muted wide">{session.Region}</span>
        </Link>
        <nav aria-label="Pages">
          {pages.map(
            ([title, path, needs]) =>
              (!needs || may(session, needs)) && (
                <Link key={path} to={`/ui/${path}`} aria-current={path === current ? "page" : undefined}>
                  {title}
                </Link>
              ),
          )}
        </nav>
        <div className="row tools">
          <button onClick={() => setSearching(true)}>
            Search <kbd className="wide">/</kbd>
          </button>
          <button
            onClick={switchTheme}
            aria-label="Switch between light and dark"
            title="Switch between light and dark"
          >
            <i className="theme" />
          </button>
          {session.LoggedIn && (
            <button onClick={() => setToken("")} title={`Logged in as ${session.Token}`}>
              Log out
            </button>
          )}
          {session.ACL && !session.LoggedIn && (
            <Link to="/ui/login" className="button">
              Log in
            </Link>
          )}
        </div>
      </header>
      <Banner />
      <main>
        <Boundary key={address.pathname}>
          <Suspense>
            <View address={address} />
          </Suspense>
        </Boundary>
      </main>
      {searching && <Search close={() => setSearching(false)} />}
    </>
  );
}

function App({ login }: { login?: Offer | Error }) {
  const loginError = login instanceof Error ? login : null;
  const [offer, setOffer] = useState(login instanceof Error ? undefined : login);
  const session = useRead<Schema["api.Session"]>("/v1/console/session", [], 60_000);
  const asked = useAddress().pathname === "/ui/login";
  const rejected = session.error instanceof APIError && session.error.status === 403;
  const anonymous = session.data?.ACL && !session.data.LoggedIn;
  if (offer) return <ConfirmLogin offer={offer} done={() => setOffer(undefined)} />;
  if (rejected) return <Login error={loginError ?? new Error("Your token has expired or was deleted.")} />;
  if (anonymous && (asked || loginError || !session.data!.May?.length)) return <Login error={loginError} />;
  if (!session.data)
    return (
      <main>
        <Load from={session}>{() => null}</Load>
      </main>
    );
  return (
    <SessionContext value={session.data}>
      <Shell />
    </SessionContext>
  );
}

applyTheme();
prefersDark.addEventListener("change", applyTheme);
void finishLogin()
  .catch((error: Error) => error)
  .then((login) =>
    createRoot(document.getElementById("root")!).render(
      <QueryClientProvider client={queries}>
        <App login={login} />
      </QueryClientProvider>,
    ),
  );
