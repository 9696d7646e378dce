// The parts of a Grafana panel that this page reads, with Prometheus' results. Only the type checker reads this file.

/** Seconds since 1970, and a number as text. */
type Sample = [number, string];

export interface Series { metric: Record<string, string>; value?: Sample; values?: Sample[] }

export interface Answer { result: Series[]; error?: string }

export interface Field {
  unit?: string;
  displayName?: string;
  color?: { fixedColor: string };
  custom?: { stacking: { mode: string } };
  "custom.cellOptions"?: { type: string };
  mappings?: { options: Record<string, { text: string; color?: string }> }[];
  thresholds?: { steps: { color: string; value: number | null }[] };
}

export interface Panel {
  id: number; type: "stat" | "table" | "timeseries" | "piechart"; title: string; description: string; gridPos: { w: number };
  targets: (Answer & { refId: string; legendFormat: string })[];
  options: { textMode?: string };
  transformations?: { options: { renameByName?: Record<string, string>; indexByName?: Record<string, number> } }[];
  fieldConfig: {
    defaults: Field;
    overrides: { matcher: { id: string; options: string }; properties: { id: string; value: unknown }[] }[];
  };
}

export interface Board { panels: Panel[]; absences: Answer; start: number; end: number; step: number; is_demo: boolean }

/** Its points go by the number of their step. */
export interface Curve { name: string; colour: string; points: Map<number, number> }

export interface Mark { at: number; verb: "went" | "returned"; machines: string[] }
