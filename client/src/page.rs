//! The member's page: its routes, and the visitors that it has let in. `guard` decides who gets an answer.

mod browse;
mod calls;
mod deleted;
mod files;
mod folders;
mod guard;
mod guiding;
mod lan;
mod putting;
mod storage;
pub(crate) mod thumbnail;
mod visit;

use std::io;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::extract::{ConnectInfo, FromRequest, Path, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
use potluck_engine::message::Message;
use potluck_engine::session::Home;
use potluck_proto::sync::Mutex;
use potluck_web::{Bounded, Limits, Line, look};
use tokio::net::TcpListener;

use self::lan::Lan;
pub(crate) use self::visit::Key;
use self::visit::Visit;
use crate::explain;
use crate::system::agent_folder::{AgentFolder, is_same};

/// A page that nobody has looked at for so long is locked, and its vault is closed.
const IDLE: Duration = Duration::from_secs(30 * 60);

/// A download may take days.
const LIMITS: Limits =
    Limits { connections: 64, request_time: Duration::from_secs(10), connection_time: Duration::from_secs(7 * 86_400) };

/// How long the beginning of an answer may take.
const ANSWER_DEADLINE: Duration = Duration::from_secs(120);

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The page's own files: path, type and text. They hold no data.
const ASSETS: [(&str, &str, &str); 24] = [
    ("/", "text/html; charset=utf-8", include_str!("page/web/index.html")),
    ("/look.css", "text/css; charset=utf-8", look::STYLE),
    ("/icon.svg", "image/svg+xml", look::ICON),
    ("/page.css", "text/css; charset=utf-8", include_str!("page/web/page.css")),
    ("/main.js", SCRIPT, include_str!("page/web/main.js")),
    ("/agent.js", SCRIPT, include_str!("page/web/agent.js")),
    ("/dom.js", SCRIPT, include_str!("page/web/dom.js")),
    ("/problems.js", SCRIPT, include_str!("page/web/problems.js")),
    ("/gaps.js", SCRIPT, include_str!("page/web/gaps.js")),
    ("/home.js", SCRIPT, include_str!("page/web/home.js")),
    ("/find.js", SCRIPT, include_str!("page/web/find.js")),
    ("/back.js", SCRIPT, include_str!("page/web/back.js")),
    ("/mail.js", SCRIPT, include_str!("page/web/mail.js")),
    ("/settings.js", SCRIPT, include_str!("page/web/settings.js")),
    ("/setup.js", SCRIPT, include_str!("page/web/setup.js")),
    ("/club.js", SCRIPT, include_str!("page/web/club.js")),
    ("/doors.js", SCRIPT, include_str!("page/web/doors.js")),
    ("/errand.js", SCRIPT, include_str!("page/web/errand.js")),
    ("/nights.js", SCRIPT, include_str!("page/web/nights.js")),
    ("/questions.js", SCRIPT, include_str!("page/web/questions.js")),
    ("/remaining.js", SCRIPT, include_str!("page/web/remaining.js")),
    ("/storage.js", SCRIPT, include_str!("page/web/storage.js")),
    ("/copies.js", SCRIPT, include_str!("page/web/copies.js")),
    ("/folders.js", SCRIPT, include_str!("page/web/folders.js")),
];

pub(crate) struct Page {
    pub(crate) port: u16,
    lan: Option<Lan>,
    home: Home,
    program: PathBuf,
    /// One for each vault whose page is open.
    visits: Mutex<Vec<Arc<Visit>>>,
    used: Mutex<Instant>,
    was_used: AtomicBool,
}

impl Page {
    /// Serves on a free port of loopback, and to the house if that is asked for, for as long as the process runs.
    pub(crate) async fn serve(home: Home, program: PathBuf) -> io::Result<Arc<Self>> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let port = listener.local_addr()?.port();
        let used = Mutex::new(Instant::now());
        let (lan, wide) = Lan::listen(&AgentFolder::of(&home)).await?.unzip();
        let page = Arc::new(Self { port, lan, home, program, visits: Mutex::default(), used, was_used: false.into() });
        page.route(Bounded::new(listener, None, LIMITS), post(enter), guard::Reach::Machine);
        if let Some(listener) = wide {
            page.route(listener, post(lan::enter), guard::Reach::House);
        }
        Ok(page)
    }

    fn route(self: &Arc<Self>, listener: Bounded, enter: MethodRouter<Arc<Self>>, reach: guard::Reach) {
        let mut routes =
            Router::new().route("/enter", enter).route("/call", post(call)).route("/file/{ticket}", get(file));
        for (path, kind, text) in ASSETS {
            routes = routes.route(
                path,
                get(move || async move { (axum::Extension(guard::OwnFile), [(header::CONTENT_TYPE, kind)], text) }),
            );
        }
        let routes = routes.layer(axum::middleware::from_fn_with_state(reach, guard::around)).with_state(self.clone());
        tokio::spawn(axum::serve(listener, routes.into_make_service_with_connect_info::<Line>()).into_future());
    }

    /// Says in the log how the house gets in. Returns whether it does, so that the agent is needed in any case.
    pub(crate) fn announce(&self) -> bool {
        self.lan.as_ref().inspect(|lan| lan.announce()).is_some()
    }

    /// Answers a visitor who has shown a code with the secret for that vault.
    fn welcome(&self, name: &str) -> Response {
        let Ok(vault) = self.home.vault(name) else { return guard::locked() };
        *self.used.lock() = Instant::now();
        self.was_used.store(true, Ordering::Relaxed);
        let mut visits = self.visits.lock();
        let visit = visits.iter().find(|visit| visit.vault == vault).cloned().unwrap_or_else(|| {
            let visit = Arc::new(Visit::new(self.home.clone(), vault, self.program.clone()));
            visits.push(visit.clone());
            visit
        });
        visit.secret.clone().into_response()
    }

    /// Whether any visitor is left, after the idle ones are locked out.
    pub(crate) fn is_open(&self) -> bool {
        let mut visits = self.visits.lock();
        if visits.iter().any(|visit| Arc::strong_count(visit) > 1) {
            *self.used.lock() = Instant::now();
        } else if self.is_forsaken() {
            visits.clear();
        }
        !visits.is_empty()
    }

    pub(crate) fn is_forsaken(&self) -> bool {
        self.used.lock().elapsed() >= IDLE
    }

    pub(crate) fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Relaxed)
    }

    fn admit<T>(&self, line: &Line, find: impl Fn(&Arc<Visit>) -> Option<T>) -> Option<T> {
        let found = self.visits.lock().iter().find_map(find)?;
        *self.used.lock() = Instant::now();
        line.hold();
        Some(found)
    }
}

/// Trades the one-time code for the secret.
async fn enter(State(page): State<Arc<Page>>, ConnectInfo(line): ConnectInfo<Line>, headers: HeaderMap) -> Response {
    let name = crate::os::is_own_user(line.address(), page.port)
        .then(|| AgentFolder::of(&page.home).redeem(guard::bearer(&headers)));
    name.flatten().map_or_else(guard::locked, |name| page.welcome(&name))
}

async fn call(State(page): State<Arc<Page>>, ConnectInfo(line): ConnectInfo<Line>, request: Request) -> Response {
    let shown = guard::bearer(request.headers());
    let Some(visit) = page.admit(&line, |visit| is_same(&visit.secret, shown).then(|| visit.clone())) else {
        return guard::locked();
    };
    let work =
        async { calls::answer(visit, serde_json::from_slice(&bytes::Bytes::from_request(request, &()).await?)?).await };
    in_time(work).await.unwrap_or_else(|(status, message)| (status, Json(message)).into_response())
}

/// A browser sends no header with a picture, a film or a download. Their address holds a ticket for that file alone.
async fn file(
    State(page): State<Arc<Page>>,
    ConnectInfo(line): ConnectInfo<Line>,
    Path(shown): Path<String>,
    headers: HeaderMap,
) -> Response {
    let Some((visit, ticket)) = page.admit(&line, |visit| Some((visit.clone(), visit.ticket(&shown)?))) else {
        return guard::locked();
    };
    let work = files::serve(visit, ticket, headers.get(header::RANGE).and_then(|range| range.to_str().ok()));
    // The browser itself shows this answer.
    in_time(work).await.unwrap_or_else(|(status, message)| {
        (status, if message.plain.is_empty() { message.text } else { message.plain }).into_response()
    })
}

async fn in_time(work: impl Future<Output = anyhow::Result<Response>>) -> Result<Response, (StatusCode, Message)> {
    match tokio::time::timeout(ANSWER_DEADLINE, Box::pin(work)).await {
        Ok(answer) => answer.map_err(|error| (StatusCode::UNPROCESSABLE_ENTITY, explain::failure(&error))),
        Err(_) => Err((StatusCode::GATEWAY_TIMEOUT, Message::plain("the machines have not answered in time"))),
    }
}
