//! Serves the main panels of the Grafana dashboard on loopback, with values from a Prometheus.
//!
//! The browser chooses only the period. The queries come from the shipped file.

mod prometheus;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use potluck_web::{Access, Bounded, Limits, Line, look};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub(crate) use self::prometheus::{Prometheus, Scrape};

const GRAFANA: &str = include_str!("dashboard/grafana.json");

/// The periods that the page offers, in seconds.
const PERIODS: [u64; 5] = [900, 21_600, 86_400, 604_800, 2_592_000];

const SCRIPT: &str = "text/javascript; charset=utf-8";
const ASSETS: [(&str, &str, &str); 7] = [
    ("/", "text/html; charset=utf-8", include_str!("dashboard/web/index.html")),
    ("/look.css", "text/css; charset=utf-8", look::STYLE),
    ("/page.css", "text/css; charset=utf-8", include_str!("dashboard/web/page.css")),
    ("/icon.svg", "image/svg+xml", look::ICON),
    ("/panels.js", SCRIPT, include_str!("dashboard/web/panels.js")),
    ("/page/web/dom.js", SCRIPT, include_str!("page/web/dom.js")),
    ("/page/web/plain.js", SCRIPT, include_str!("page/web/plain.js")),
];

const POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'";

const LIMITS: Limits =
    Limits { connections: 32, request_time: Duration::from_secs(5), connection_time: Duration::from_secs(60) };

/// The buttons that only the demo's dashboard has.
#[derive(Clone, Copy)]
pub(crate) enum DemoButton {
    Kill,
    Revive,
}

/// It ends on drop.
pub(crate) struct Dashboard {
    pub(crate) url: String,
    _server: JoinSet<std::io::Result<()>>,
}

impl Dashboard {
    /// `cluster` is the value of that label.
    pub(crate) async fn serve(
        prometheus: Prometheus,
        cluster: String,
        demo: Option<mpsc::Sender<DemoButton>>,
    ) -> anyhow::Result<Self> {
        let source = Arc::new(PanelSource { prometheus, cluster, is_demo: demo.is_some() });
        let mut routes = Router::new();
        for (path, kind, text) in ASSETS {
            routes = routes.route(path, get(move || async move { ([(header::CONTENT_TYPE, kind)], text) }));
        }
        for seconds in PERIODS {
            let source = source.clone();
            routes = routes.route(&format!("/panels/{seconds}"), get(move || source.answer(seconds)));
        }
        for (path, button) in [("/kill", DemoButton::Kill), ("/revive", DemoButton::Revive)] {
            let Some(demo) = demo.clone() else { break };
            let press = move || async move { demo.try_send(button).map_err(|_| StatusCode::CONFLICT) };
            routes = routes.route(path, post(press));
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("the dashboard cannot listen")?;
        let url = format!("http://{}/", listener.local_addr()?);
        let service = routes.layer(from_fn(guard)).into_make_service_with_connect_info::<Line>();
        let mut server = JoinSet::new();
        server.spawn(axum::serve(Bounded::new(listener, None, LIMITS), service).into_future());
        Ok(Self { url, _server: server })
    }
}

async fn guard(ConnectInfo(line): ConnectInfo<Line>, request: Request, next: Next) -> Response {
    if let Err(refusal) = Access::default().admit(&line.caller(), request.headers()) {
        return refusal.response("the dashboard answers only as localhost, and only to its own page\n".into());
    }
    line.hold();
    let mut response = next.run(request).await;
    let headers = [
        (header::CONNECTION, "close"),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
    ];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

struct PanelSource {
    prometheus: Prometheus,
    cluster: String,
    is_demo: bool,
}

impl PanelSource {
    async fn answer(self: Arc<Self>, seconds: u64) -> Response {
        match tokio::task::spawn_blocking(move || self.panels(seconds)).await.map_err(Into::into).flatten() {
            Ok(panels) => Json(panels).into_response(),
            Err(error) => (StatusCode::BAD_GATEWAY, format!("{error:#}")).into_response(),
        }
    }

    /// The panels of the first row. Each of their targets gets its `result`.
    fn panels(&self, seconds: u64) -> anyhow::Result<Value> {
        let mut grafana: Value = serde_json::from_str(GRAFANA)?;
        let all = grafana["panels"].as_array_mut().context("the dashboard has no panels")?;
        let mut panels = Vec::from_iter(all.drain(1..).take_while(|panel| panel["type"] != "row"));
        let end = crate::machine::now_ms() / 1000;
        let start = end.saturating_sub(seconds);
        for target in panels.iter_mut().filter_map(|panel| panel["targets"].as_array_mut()).flatten() {
            let query = target["expr"].take().as_str().unwrap_or_default().replace("$cluster", &self.cluster);
            target["result"] = self.prometheus.query(&query, (target["instant"] != true).then_some(start..end))?;
        }
        Ok(
            json!({ "panels": panels, "start": start, "end": end, "step": seconds / prometheus::POINTS, "is_demo": self.is_demo }),
        )
    }
}
