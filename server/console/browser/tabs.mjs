// tabs.mjs URL N makes the requests of N open consoles, half on the overview and half on the job list. It has no browser,
// so that the machine's CPU time goes to the server.
// For the same reason it uses plain sockets, and reads only the start of each response.
import net from "node:net";

const [base, count] = process.argv.slice(2);
const { host, hostname, port } = new URL(base);
const get = (socket, path) => socket.write(`GET ${path} HTTP/1.1\r\nHost: ${host}\r\nAccept-Encoding: gzip\r\n\r\n`);
const connect = () =>
  net
    .connect(port, hostname)
    .setEncoding("latin1")
    .on("data", (text) => /^HTTP\/1.1 [^2]/.test(text) && console.log(text))
    .on("close", () => console.log("closed"));

for (let i = 0; i < count; i++) {
  const path = i % 2 ? "/v1/console/overview?" : "/v1/console/jobs?limit=100&";
  const [stream, page] = [connect(), connect()];
  let busy = false;
  page.on("data", () => (busy = false));
  stream.once("data", () => console.log("open"));
  stream.on("data", (line) => {
    if (busy || !line.includes("jobs")) return;
    busy = true;
    get(page, `${path}seen=${/"Index":(\d+)/.exec(line)[1]}`);
  });
  get(stream, "/v1/console/stream");
}
