// The parts of a Grafana panel that this page reads, with Prometheus' results. Only the type checker reads this file.

/** Seconds since 1970, and a number as text. */
type Sample = [number, string];

export interface Series { metric: Record<string, string>; value?: Sample; values?: Sample[] }

export interface Field {
  unit?: string;
  displayName?: string;
  color?: { fixedColor: string };
  mappings?: { options: Record<string, { text: string }> }[];
  thresholds?: { steps: { color: string; value: number | null }[] };
}

export interface Panel {
  id: number; type: "stat" | "table" | "timeseries"; title: string; description: string; gridPos: { w: number };
  targets: { refId: string; legendFormat: string; result: Series[] }[];
  options: { textMode?: string };
  transformations?: { options: { renameByName?: Record<string, string>; indexByName?: Record<string, number> } }[];
  fieldConfig: {
    defaults: Field;
    overrides: { matcher: { id: string; options: string }; properties: { id: string; value: unknown }[] }[];
  };
}

export interface Board { panels: Panel[]; start: number; end: number; step: number; is_demo: boolean }
