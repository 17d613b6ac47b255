// Turns a task's output into styled text, as a terminal would. xterm.js interprets it, but draws nothing: its renderer
// needs inline styles.
import { type IBufferCell, Terminal } from "@xterm/xterm";
import type { CSSProperties } from "react";

export type Span = { text: string; style: CSSProperties };

const columns = 400;
const maxSpans = 5000; // older text loses its styles
const maxCellLength = 32; // a character with its combining marks
const hues = ["muted", "bad", "good", "warn", "accent", "magenta", "cyan", "text"]; // readable in both themes

function colorOf(n: number, isRGB: boolean): string | undefined {
  if (n < 0) return undefined;
  if (isRGB) return `#${n.toString(16).padStart(6, "0")}`;
  if (n < 16) return `var(--${hues[n % 8]})`;
  if (n >= 232) return `rgb(${Array(3).fill(8 + 10 * (n - 232))})`;
  const levels = [36, 6, 1].map((unit) => Math.floor((n - 16) / unit) % 6);
  return `rgb(${levels.map((level) => level && 55 + 40 * level)})`;
}

function styleOf(cell: IBufferCell): CSSProperties {
  let color = colorOf(cell.getFgColor(), cell.isFgRGB()) ?? (cell.isDim() ? "var(--muted)" : undefined);
  let background = colorOf(cell.getBgColor(), cell.isBgRGB());
  if (cell.isInverse()) [color, background] = [background, color ?? "var(--text)"];
  return {
    color,
    background: background && `color-mix(in srgb, ${background} 25%, transparent)`,
    fontWeight: cell.isBold() ? 700 : undefined,
    fontStyle: cell.isItalic() ? "italic" : undefined,
    textDecoration: cell.isUnderline() ? "underline" : undefined,
  };
}

export class Screen {
  private terminal = new Terminal({ cols: columns, rows: 60, scrollback: 3000, convertEol: true, logLevel: "off" });
  private erasures = 0;

  constructor() {
    // These sequences repeat work as often as a task asks, or switch to a screen that would hide the log.
    for (const final of "bILMSTZ") this.terminal.parser.registerCsiHandler({ final }, () => true);
    this.terminal.parser.registerCsiHandler({ prefix: "?", final: "h" }, () => true);
    this.terminal.parser.registerEscHandler({ final: "c" }, () => true);
    this.terminal.parser.registerEscHandler({ intermediates: "#", final: "8" }, () => true);
    this.terminal.parser.registerOscHandler(8, () => true); // links, which take memory and are not shown
    // Erasing the screen touches every cell, so each write gets only a few.
    for (const prefix of ["", "?"]) {
      this.terminal.parser.registerCsiHandler({ prefix, final: "J" }, () => ++this.erasures > 500);
    }
  }

  reset = () => this.terminal.reset();
  close = () => this.terminal.dispose();

  /** Adds output, and returns all text. */
  async write(text: string): Promise<Span[]> {
    this.erasures = 0;
    await new Promise<void>((resolve) => this.terminal.write(text, resolve));
    const spans = this.spans();
    const old = spans.splice(0, spans.length - maxSpans);
    return [{ text: old.map((span) => span.text).join(""), style: {} }, ...spans].filter((span) => span.text);
  }

  private spans(): Span[] {
    const buffer = this.terminal.buffer.active;
    const cell = buffer.getNullCell();
    const spans: Span[] = [{ text: "", style: {} }];
    let current = ""; // identifies the style of the last span
    let gap = ""; // blank cells and line ends, which count only if text follows
    for (let y = 0; y < buffer.length; y++) {
      const line = buffer.getLine(y)!;
      if (y > 0 && !line.isWrapped) gap += "\n";
      let blanks = 0;
      for (let x = 0; x < columns; x++) {
        line.getCell(x, cell);
        if (!cell.getCode()) {
          blanks += cell.getWidth();
          continue;
        }
        spans.at(-1)!.text += gap + " ".repeat(blanks);
        [gap, blanks] = ["", 0];

        const key = cell.isAttributeDefault() ? "" : Object.values(styleOf(cell)).join();
        if (key !== current) spans.push({ text: "", style: styleOf(cell) });
        current = key;
        spans.at(-1)!.text += cell.getChars().slice(0, maxCellLength);
      }
    }
    return spans;
  }
}
