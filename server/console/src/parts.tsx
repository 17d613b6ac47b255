// The parts that pages are made of.
import { keepPreviousData, useMutation, useQueries, useQuery, type UseQueryResult } from "@tanstack/react-query";
import { useWindowVirtualizer } from "@tanstack/react-virtual";
import { type ReactNode, useEffect, useId, useLayoutEffect, useRef, useState } from "react";
import { APIError, read, refreshAll, type Schema, type Topic, url, useConnection } from "./api";
import { clock, duration, number, sum } from "./format";
import { Link, useParam } from "./router";

type Children = { children?: ReactNode };

export function Page(
  props: { title: string; parent?: [string, string]; about?: ReactNode; actions?: ReactNode } & Children,
) {
  useEffect(() => {
    document.title = `${props.title} · rxvision`;
  }, [props.title]);
  return (
    <>
      <div className="heading">
        <div>
          {props.parent && (
            <Link to={props.parent[1]} className="parent">
              {props.parent[0]}
            </Link>
          )}
          <h1>{props.title}</h1>
          {props.about && <div className="about">{props.about}</div>}
        </div>
        <div className="row">{props.actions}</div>
      </div>
      {props.children}
    </>
  );
}

export function Card({ title, aside, children }: { title: string; aside?: ReactNode } & Children) {
  return (
    <section className="card" aria-label={title}>
      <div className="card-head">
        <h2>{title}</h2>
        {aside && <div className="row">{aside}</div>}
      </div>
      {children}
    </section>
  );
}

export function Problem({ error }: { error: Error | null }) {
  if (!error) return null;
  return (
    <p className="notice bad" role="alert">
      {error.message}
    </p>
  );
}

/** Shows the result of a read. After a passing failure it keeps the last result, and says how old that is. */
export function Load<T>({ from, children }: { from: UseQueryResult<T>; children: (data: T) => ReactNode }) {
  const live = useConnection().state === "live"; // otherwise the banner speaks for the whole page
  const gone = from.error instanceof APIError && [403, 404].includes(from.error.status);
  if (from.data === undefined || gone) {
    return from.error ? <Problem error={from.error} /> : <p className="loading muted">Loading…</p>;
  }
  return (
    <>
      {from.error && live && (
        <p className="notice warn" role="status">
          This is from {clock(from.dataUpdatedAt)}. {from.error.message}
        </p>
      )}
      {children(from.data)}
    </>
  );
}

const tones = {
  good: "running ready serving succeeded successful live true healthy",
  warn: "waiting starting pending draining ineligible paused initializing unknown idle preempted cordoned untested",
  bad: "failing failed lost down disconnected broken rolled",
  info: "used shared canary scheduled",
};

export const toneOf = (state: string) =>
  Object.entries(tones).find(([, words]) => words.split(" ").includes(state.split(" ")[0]))?.[0] ?? "plain";

export const Badge = ({ state, children }: { state: string } & Children) => (
  <span className={`badge ${toneOf(state)}`}>{children ?? state}</span>
);

/** Returns the time, and renders again at an interval in milliseconds. */
export function useNow(interval: number): number {
  const [, tick] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => tick((n) => n + 1), interval);
    return () => clearInterval(timer);
  }, [interval]);
  return Date.now();
}

export function Ago({ time }: { time?: string | number | null }) {
  const now = useNow(10_000);
  if (!time) return null;
  const date = new Date(time);
  const seconds = (now - date.getTime()) / 1000;
  const text =
    Math.abs(seconds) < 10 ? "just now" : seconds > 0 ? `${duration(seconds)} ago` : `in ${duration(-seconds)}`;
  return (
    <time dateTime={date.toISOString()} title={date.toLocaleString()}>
      {text}
    </time>
  );
}

export function Command({ children }: { children: string }) {
  const [copied, setCopied] = useState("");
  return (
    <div className="command">
      <code>{children}</code>
      {navigator.clipboard && (
        <button type="button" onClick={() => navigator.clipboard.writeText(children).then(() => setCopied(children))}>
          {copied === children ? "Copied" : "Copy"}
        </button>
      )}
    </div>
  );
}

export const Empty = ({ command, children }: { command?: string } & Children) => (
  <div className="empty">
    <p>{children}</p>
    {command && <Command>{command}</Command>}
  </div>
);

export const Facts = ({ of }: { of: Record<string, ReactNode> }) => (
  <dl className="facts">
    {Object.entries(of).map(
      ([name, value]) =>
        (value || value === 0) && (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ),
    )}
  </dl>
);

export const Meter = ({ parts, of }: { parts: [tone: string, amount: number][]; of: number }) => (
  <span className="meter" aria-hidden>
    {parts.map(([tone, amount]) => (
      <span key={tone} className={tone} style={{ width: `${(100 * amount) / (of || 1)}%` }} />
    ))}
  </span>
);

/** A column's classes: "wide" hides it on a phone, "number" aligns it to the right, and "main" gives it more room. */
export type Column<T> = [heading: string, cell: (row: T) => ReactNode, classes?: string];

const Head = <T,>({ columns }: { columns: Column<T>[] }) => (
  <thead>
    <tr>
      {columns.map(([heading, , classes]) => (
        <th key={heading} className={classes}>
          {heading}
        </th>
      ))}
    </tr>
  </thead>
);

const cells = <T,>(columns: Column<T>[], row: T) =>
  columns.map(([heading, cell, classes]) => (
    <td key={heading} className={classes}>
      {cell(row)}
    </td>
  ));

/** Rows that hold an action need an id, so that an open dialog stays with its row when the rows change. */
export function Table<T>(props: {
  rows?: T[] | null;
  columns: Column<T>[];
  empty?: ReactNode;
  id?: (row: T) => string | number;
}) {
  if (!props.rows?.length) return props.empty;
  return (
    <table>
      <Head columns={props.columns} />
      <tbody>
        {props.rows.map((row, i) => (
          <tr key={props.id?.(row) ?? i}>{cells(props.columns, row)}</tr>
        ))}
      </tbody>
    </table>
  );
}

export function Events({ events }: { events: Schema["console.Event"][] | null }) {
  const [all, setAll] = useState(false);
  const few = 8;
  return (
    <Card
      title="Events"
      aside={
        (events?.length ?? 0) > few && <button onClick={() => setAll(!all)}>{all ? "Show fewer" : "Show more"}</button>
      }
    >
      <Table
        rows={all ? events : events?.slice(0, few)}
        empty={<Empty>Nothing has happened yet.</Empty>}
        columns={[
          ["When", (e) => <Ago time={e.Time} />, "tight"],
          ["Source", (e) => e.Source, "wide tight"],
          [
            "Event",
            (e) => (
              <>
                {e.Type && <b className={e.Failed ? "failure" : ""}>{e.Type}</b>} {e.Text}
              </>
            ),
          ],
        ]}
      />
    </Card>
  );
}

type ListPage<T> = { Rows: T[] | null; Total: number; States: Record<string, number> | null };
const pageSize = 100;
const rowHeight = 44;

/** A list that the server filters and pages. Only the rows on the screen are loaded and drawn. */
export function List<T>(props: {
  of: "jobs" | "nodes" | "models";
  topics: Topic[];
  columns: Column<T>[];
  empty: ReactNode;
}) {
  const [text, setText] = useParam("q");
  const [state, setState] = useParam("state");
  const page = (n: number) =>
    read<ListPage<T>>(
      url`/v1/console/${props.of}?q=${text}&state=${state}&offset=${n * pageSize}&limit=${pageSize}`,
      props.topics,
      30_000,
    );
  const first = useQuery({ ...page(0), placeholderData: keepPreviousData });
  const total = first.data?.Total ?? 0;

  const body = useRef<HTMLTableSectionElement>(null);
  const [top, setTop] = useState(0);
  useLayoutEffect(() => setTop(Math.round((body.current?.getBoundingClientRect().top ?? -scrollY) + scrollY)));
  const rows = useWindowVirtualizer({ count: total, estimateSize: () => rowHeight, overscan: 10, scrollMargin: top })
    .getVirtualItems()
    .map((item) => item.index);
  const numbers = [...new Set(rows.map((i) => Math.floor(i / pageSize)))].filter((n) => n > 0);
  const pages = useQueries({ queries: numbers.map(page) });
  const rowAt = (i: number) =>
    (i < pageSize ? first : pages[numbers.indexOf(Math.floor(i / pageSize))]).data?.Rows?.[i % pageSize];
  const gap = (n: number) => n > 0 && <tr aria-hidden style={{ height: n * rowHeight }} />;

  return (
    <Load from={first}>
      {({ States }) =>
        !total && !text && !state && !first.isPlaceholderData ? (
          <div className="card">{props.empty}</div>
        ) : (
          <div className="card">
            <div className="row filters">
              <input
                type="search"
                aria-label={`Filter ${props.of}`}
                placeholder={`Filter ${props.of}`}
                maxLength={80}
                value={text}
                onChange={(event) => setText(event.target.value)}
              />
              {Object.entries({ "": sum(Object.values(States ?? {})), [state]: 0, ...States }).map(([name, n]) => (
                <button key={name} className="chip" aria-pressed={name === state} onClick={() => setState(name)}>
                  {name || "all"} <b>{number(name ? n : sum(Object.values(States ?? {})))}</b>
                </button>
              ))}
            </div>
            <Problem error={pages.find((p) => p.error && !p.data)?.error ?? null} />
            {total ? (
              <table className="list" aria-rowcount={total + 1}>
                <Head columns={props.columns} />
                <tbody ref={body}>
                  {gap(rows[0])}
                  {rows.map((i) => {
                    const row = rowAt(i);
                    return (
                      <tr key={i} aria-rowindex={i + 2} style={{ height: rowHeight }}>
                        {row ? cells(props.columns, row) : <td className="muted">Loading…</td>}
                      </tr>
                    );
                  })}
                  {gap(total - 1 - (rows.at(-1) ?? -1))}
                </tbody>
              </table>
            ) : (
              <Empty>No {props.of} match.</Empty>
            )}
          </div>
        )
      }
    </Load>
  );
}

/** Buttons for the previous and the next page of a short table. */
export function Pager(props: { offset: number; size: number; total: number; set: (offset: string) => void }) {
  const { offset, size, total, set } = props;
  if (total <= size && !offset) return null;
  return (
    <>
      <span className="muted">
        {number(offset + 1)}–{number(Math.min(total, offset + size))} of {number(total)}
      </span>
      <button disabled={!offset} onClick={() => set(String(Math.max(0, offset - size)))}>
        Previous
      </button>
      <button disabled={offset + size >= total} onClick={() => set(String(offset + size))}>
        Next
      </button>
    </>
  );
}

export function Dialog(props: { label: string; close: () => void; className?: string } & Children) {
  const dialog = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => {
    const element = dialog.current!;
    element.showModal();
    return () => element.close(); // returns the focus
  }, []);
  return (
    <dialog
      ref={dialog}
      aria-label={props.label}
      className={props.className}
      onClose={props.close}
      onMouseDown={(event) => event.target === dialog.current && props.close()}
    >
      {props.children}
    </dialog>
  );
}

type ActionProps = {
  label: string;
  title: string;
  command: string; // does the same in a shell
  danger?: boolean;
  run: () => Promise<unknown>;
  onOpen?: () => void;
} & Children;

/** A button that changes something. It first explains the change and asks. */
export function Action(props: ActionProps) {
  const [open, setOpen] = useState(false);
  const change = useMutation({ mutationFn: props.run, onSuccess: () => setOpen(false), onSettled: () => refreshAll() });
  function ask() {
    props.onOpen?.();
    change.reset();
    setOpen(true);
  }
  return (
    <>
      <button className={props.danger ? "danger" : ""} onClick={ask}>
        {props.label}
      </button>
      {open && (
        <Dialog label={props.title} close={() => setOpen(false)}>
          <form
            onSubmit={(event) => {
              event.preventDefault();
              change.mutate();
            }}
          >
            <h2>{props.title}</h2>
            {props.children}
            <Command>{props.command}</Command>
            <Problem error={change.error} />
            <div className="row end">
              <button type="button" onClick={() => setOpen(false)}>
                Cancel
              </button>
              <button className={props.danger ? "primary danger" : "primary"} disabled={change.isPending}>
                {props.label}
              </button>
            </div>
          </form>
        </Dialog>
      )}
    </>
  );
}

export function Select(props: {
  label: string;
  value: string;
  set: (value: string) => void;
  options: (string | [value: string, text: string])[];
}) {
  const id = useId();
  return (
    <span className="field">
      <label htmlFor={id}>{props.label}</label>
      <select id={id} value={props.value} onChange={(event) => props.set(event.target.value)}>
        {props.options
          .map((o) => (typeof o === "string" ? [o, o] : o))
          .map(([value, text]) => (
            <option key={value} value={value}>
              {text}
            </option>
          ))}
      </select>
    </span>
  );
}
