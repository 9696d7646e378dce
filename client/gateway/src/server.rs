//! Listens, bounds the connections, and does what all protocols have in common.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use headers::authorization::Basic;
use headers::{Authorization, HeaderMapExt};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use potluck_engine::Session;
use potluck_engine::local::home::VaultFolder;
use potluck_engine::session::objects::Objects;
use potluck_web::{Bounded, Limits, Line};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::body::{self, Inflow, ReadAhead};
use crate::caller::{Caller, Store};
use crate::fault::{Fault, Outcome};
use crate::interim::Interim;
use crate::keys::{Key, Keys, Rights, is_same};
use crate::metrics::Metrics;
use crate::settings::{Protocol, Settings, SetupError, url};
use crate::tls::{self, Certificate};
use crate::{restic, s3, webdav};

/// For each protocol. A download may take days.
const LIMITS: Limits = Limits {
    connections: 256,
    request_time: Duration::from_secs(10),
    connection_time: Duration::from_secs(30 * 86_400),
};

/// How long a connection may rest between requests, and how long its client may take no bytes.
const IDLE: Duration = Duration::from_secs(120);
const STALL: Duration = Duration::from_secs(600);

/// Most bytes in a connection's buffer, and so in a request's head.
const BUFFER: usize = 256 << 10;

const METRICS_PATH: &str = "/.potluck-gateway/metrics";

/// A stored page runs no script, and belongs to no site.
const SANDBOX: &str = "sandbox; default-src 'none'; img-src 'self' data:; media-src 'self'; style-src 'unsafe-inline'";

#[derive(Clone, Copy)]
struct Door {
    protocol: Protocol,
    address: SocketAddr,
    has_tls: bool,
}

/// The open ports of a gateway that does not answer yet.
pub struct Doors {
    open: Vec<(Door, Bounded)>,
    most: Rights,
    /// The gateway's own certificate, if it uses that.
    pub certificate: Option<Certificate>,
}

impl Doors {
    /// Binds the addresses. A new certificate also holds for this machine's `host` name.
    pub async fn open(vault: &VaultFolder, settings: &Settings, host: &str) -> Result<Self, SetupError> {
        let mut bound = Vec::new();
        for &(protocol, address) in &settings.listen {
            let failed = |error| SetupError::Listen(address, error);
            let listener = TcpListener::bind(address).await.map_err(failed)?;
            let address = listener.local_addr().map_err(failed)?;
            bound.push((Door { protocol, address, has_tls: settings.needs_tls(address) }, listener));
        }
        let tls = bound.iter().any(|(door, _)| door.has_tls).then(|| tls::acceptor(vault, settings, host));
        let (tls, certificate) = tls.transpose()?.unzip();
        let open = bound.into_iter().map(|(door, listener)| (door, Bounded::new(listener, tls.clone(), LIMITS)));
        let most = if settings.append_only { Rights::AppendOnly } else { Rights::ReadWrite };
        Ok(Self { open: open.collect(), most, certificate: certificate.flatten() })
    }

    /// Each protocol's address, for clients.
    #[must_use]
    pub fn urls(&self) -> Vec<(Protocol, String)> {
        self.open.iter().map(|(door, _)| (door.protocol, url(door.has_tls, door.address))).collect()
    }
}

struct Gateway {
    store: Arc<Store>,
    keys: Keys,
    most: Rights,
    metrics: Metrics,
    s3: s3::Service,
    webdav: Arc<webdav::Shared>,
    ahead: ReadAhead,
}

/// Answers until it is dropped. That may be at any time, as nothing is acknowledged before it is stored.
pub async fn serve(session: Session, doors: Doors) -> Result<Infallible, prometheus::Error> {
    let keys = Keys::of(session.folder());
    let store = Store::new(Objects::new(session));
    let metrics = Metrics::new(doors.open.iter().map(|(door, _)| door.protocol))?;
    let s3 = s3::Service::new(keys.clone());
    let (webdav, ahead) = Default::default();
    let gateway = Arc::new(Gateway { store, keys, most: doors.most, metrics, s3, webdav, ahead });
    let listening = join_all(doors.open.into_iter().map(|(door, listener)| gateway.listen(door, listener)));
    Ok(tokio::join!(listening, Box::pin(s3::clear_abandoned(&gateway.store))).1)
}

impl Gateway {
    async fn listen(self: &Arc<Self>, door: Door, mut listener: Bounded) {
        let mut http = http1::Builder::new();
        let mut connections = JoinSet::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE).max_buf_size(BUFFER);
        loop {
            let (connection, address) = listener.accept().await;
            let gateway = self.clone();
            let line = connection.line(address);
            let interim = Interim::default();
            let stream = TokioIo::new(interim.on(connection.with_patience(STALL)));
            let service = service_fn(move |request: Request<_>| {
                Box::pin(gateway.clone().answer(door, (line.clone(), interim.clone()), request.map(Body::new)))
            });
            connections.spawn(http.serve_connection(stream, service));
            while connections.try_join_next().is_some() {}
        }
    }

    async fn answer(
        self: Arc<Self>,
        door: Door,
        (line, interim): (Line, Interim),
        request: Request,
    ) -> Result<Response, Infallible> {
        let begun = Instant::now();
        let work = line.work();
        let (head, body) = request.into_parts();
        let [received, sent] =
            ["in", "out"].map(|way| self.metrics.bytes.with_label_values(&[door.protocol.name(), way]));
        let is_empty = body.is_end_stream();
        let inflow = Inflow::new(body, &head.headers, received);
        let version = head.version;
        let reassure = interim.sender(&head);
        let request = Request::from_parts(head, if is_empty { Body::empty() } else { inflow.body() });
        let is_admitted = Arc::new(AtomicBool::new(false));
        let is_encrypted = line.caller().encrypted;
        let admitted = is_admitted.clone();
        let store = self.store.clone();
        let most = self.most;
        let admit = Arc::new(move |key: Key| {
            line.hold();
            admitted.store(true, Ordering::Relaxed);
            Caller { store: store.clone(), key: Key { rights: key.rights.min(most), ..key } }
        });
        let answering = async {
            if door.has_tls && !is_encrypted {
                return Err(Fault::bad("this port speaks only https://"));
            }
            let response = self.route(door.protocol, request, admit).await?;
            if version == Version::HTTP_10 { body::with_length(response).await } else { Ok(response) }
        };
        let waiting = inflow.keep_alive(&self.ahead, reassure, || is_admitted.load(Ordering::Relaxed));
        let mut response = tokio::select! {
            biased;
            response = answering => response.into_response(),
            never = waiting => match never {},
        };
        let status = response.status();
        let headers = response.headers_mut();
        let mut set = |name, value| _ = headers.insert(name, HeaderValue::from_static(value));
        set(header::CONTENT_SECURITY_POLICY, SANDBOX);
        set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        match status {
            StatusCode::SERVICE_UNAVAILABLE => set(header::RETRY_AFTER, "5"),
            StatusCode::UNAUTHORIZED => set(header::WWW_AUTHENTICATE, "Basic realm=\"Potluck\""),
            _ => {}
        }
        match is_admitted.load(Ordering::Relaxed) {
            true => inflow.drain(begun.elapsed()).await,
            false => set(header::CONNECTION, "close"),
        }
        self.metrics.count(door.protocol, status.as_u16(), begun.elapsed().as_secs_f64());
        if let Some(len) = response.body().size_hint().exact() {
            sent.inc_by(len);
            return Ok(response);
        }
        let count = move |piece: &bytes::Bytes| {
            let _until_the_last = &work;
            sent.inc_by(piece.len() as u64);
        };
        Ok(response.map(|body| Body::from_stream(body.into_data_stream().inspect_ok(count))))
    }

    async fn route(&self, protocol: Protocol, request: Request, admit: s3::Admit) -> Outcome<Response> {
        let wants_metrics = request.uri().path() == METRICS_PATH;
        if protocol == Protocol::S3 && !wants_metrics {
            return Box::pin(self.s3.answer(request, admit)).await;
        }
        let unknown = |why| move || Fault::new(StatusCode::UNAUTHORIZED, format!("{why}: see 'potluck serve key'"));
        let Authorization::<Basic>(shown) =
            request.headers().typed_get().ok_or_else(unknown("give a key's id and secret"))?;
        let key = self.keys.find(shown.username())?.filter(|key| is_same(&key.secret, shown.password()));
        let caller = admit(key.ok_or_else(unknown("no key has this id and secret"))?);
        match protocol {
            _ if wants_metrics => Ok(self.metrics.text().map_err(Fault::later)?.into_response()),
            Protocol::Restic => Box::pin(restic::answer(caller, request)).await,
            _ => Box::pin(webdav::answer(self.webdav.clone(), caller, request)).await,
        }
    }
}
