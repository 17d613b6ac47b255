import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import "@xterm/xterm/css/xterm.css";
import { useEffect, useRef, useState } from "react";
import { token, url, useRead } from "../api";
import { operands, shell, short } from "../format";
import { Command, Load, Page } from "../parts";
import { jobPath, useParam } from "../router";

type Alloc = { ID: string; Namespace: string; JobID: string };
type Output = {
  stdout?: { data?: string };
  stderr?: { data?: string };
  exited?: boolean;
  result?: { exit_code?: number };
};

const maxInput = 16_384; // bytes in a message

/** Connects a terminal in the element to a command. It returns a function that ends the command. */
function connect(element: HTMLElement, path: string, ended: (why: string) => void): () => void {
  const terminal = new Terminal({ fontSize: 13, fontFamily: "ui-monospace, monospace", screenReaderMode: true });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(element);

  const socket = new WebSocket(location.origin.replace(/^http/, "ws") + path);
  const send = (message: object) => socket.readyState === WebSocket.OPEN && socket.send(JSON.stringify(message));
  function resize() {
    fit.fit();
    send({ tty_size: { height: terminal.rows, width: terminal.cols } });
  }
  socket.onopen = () => {
    send({ version: 1, auth_token: token() });
    resize();
    terminal.focus();
  };
  let exit = "";
  socket.onmessage = ({ data }) => {
    const output: Output = JSON.parse(data);
    const text = output.stdout?.data ?? output.stderr?.data;
    if (text) terminal.write(Uint8Array.from(atob(text), (c) => c.charCodeAt(0)));
    if (output.exited) exit = `The command exited with code ${output.result?.exit_code ?? 0}.`;
  };
  socket.onclose = ({ reason }) => ended(exit || reason || "The connection was lost.");
  terminal.onData((text) => {
    const bytes = new TextEncoder().encode(text);
    for (let i = 0; i < bytes.length; i += maxInput) {
      send({ stdin: { data: btoa(String.fromCharCode(...bytes.subarray(i, i + maxInput))) } });
    }
  });

  const heartbeat = setInterval(() => send({}), 10_000);
  const size = new ResizeObserver(resize);
  size.observe(element);
  return () => {
    clearInterval(heartbeat);
    size.disconnect();
    socket.onclose = null;
    socket.close();
    terminal.dispose();
  };
}

// The command is never taken from the address, and starts only on request: a link must not run anything.
function Session({ alloc, task }: { alloc: Alloc; task: string }) {
  const [program, setProgram] = useState("/bin/sh");
  const [attempt, setAttempt] = useState(0);
  const [ended, setEnded] = useState("");
  const screen = useRef<HTMLDivElement>(null);
  const args = program.trim().split(/\s+/);
  useEffect(() => {
    if (!attempt) return;
    setEnded("");
    const path = url`/v1/client/allocation/${alloc.ID}/exec?namespace=${alloc.Namespace}&task=${task}&tty=true&ws_handshake=true&command=${JSON.stringify(args)}`;
    return connect(screen.current!, path, setEnded);
  }, [attempt]);
  const running = attempt > 0 && !ended;
  return (
    <div className="card">
      <form
        className="row"
        onSubmit={(event) => {
          event.preventDefault();
          setAttempt(attempt + 1);
        }}
      >
        <label className="field">
          Command
          <input required disabled={running} value={program} onChange={(event) => setProgram(event.target.value)} />
        </label>
        <button className="primary" autoFocus disabled={running}>
          Connect
        </button>
      </form>
      {ended && (
        <p className="notice warn" role="status">
          {ended}
        </p>
      )}
      <div className="screen" hidden={!attempt}>
        <div ref={screen} />
      </div>
      <Command>
        {shell`rxvision job shell --namespace ${alloc.Namespace} --alloc ${short(alloc.ID)} --task=${task} ` +
          operands(alloc.JobID, ...args)}
      </Command>
    </div>
  );
}

export default function TerminalPage({ alloc: id }: { alloc: string }) {
  const [task] = useParam("task");
  const alloc = useRead<Alloc>(url`/v1/allocation/${id}`);
  return (
    <Page
      title={`Terminal in ${task}`}
      about={`Allocation ${short(id)}`}
      parent={alloc.data && [alloc.data.JobID, jobPath(alloc.data.Namespace, alloc.data.JobID)]}
    >
      <Load from={alloc}>{(found) => <Session alloc={found} task={task} />}</Load>
    </Page>
  );
}
