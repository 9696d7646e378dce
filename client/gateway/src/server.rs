//! The gateway's HTTP server: binds a port for each protocol, limits connections, and wraps every request in what the
//! protocols share: authentication, keep-alive for stalled uploads, security headers and metrics.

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
use potluck_engine::session::objects::ObjectStore;
use potluck_web::{BoundedListener, ConnectionInfo, ListenerLimits};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::body::{self, ReadAhead, RequestBody};
use crate::caller::{Caller, VaultStore};
use crate::error::{GatewayError, GatewayResult};
use crate::interim::InterimSignal;
use crate::keys::{AccessKey, AccessKeyStore, AccessRights, is_same};
use crate::metrics::Metrics;
use crate::settings::{GatewayProtocol, GatewaySettings, GatewaySetupError, url};
use crate::tls::{self, SelfIssuedCertificate};
use crate::{restic, s3, webdav};

/// The limits for each protocol's port. A download may take days.
const LIMITS: ListenerLimits = ListenerLimits {
    connections: 256,
    request_timeout: Duration::from_secs(10),
    connection_timeout: Duration::from_secs(30 * 86_400),
};

/// How long a connection may be idle between requests, and how long a write may wait for the client to read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const WRITE_TIMEOUT: Duration = Duration::from_secs(600);

/// Most bytes in a connection's buffer, which also limits a request's headers.
const BUFFER_LIMIT: usize = 256 << 10;

const METRICS_PATH: &str = "/.potluck-gateway/metrics";

/// The content security policy. A stored HTML file runs no script and has no origin.
const SANDBOX: &str = "sandbox; default-src 'none'; img-src 'self' data:; media-src 'self'; style-src 'unsafe-inline'";

/// One bound port.
#[derive(Clone, Copy)]
struct Port {
    protocol: GatewayProtocol,
    address: SocketAddr,
    has_tls: bool,
}

/// The bound ports of a gateway that does not serve yet.
pub struct Listeners {
    open: Vec<(Port, BoundedListener)>,
    /// The rights of every access key are capped at this.
    max_rights: AccessRights,
    /// The gateway's self-issued certificate, if it uses one.
    pub certificate: Option<SelfIssuedCertificate>,
}

impl Listeners {
    /// Binds the addresses in `settings`. A newly issued certificate also covers this machine's `host` name.
    pub async fn open(vault: &VaultFolder, settings: &GatewaySettings, host: &str) -> Result<Self, GatewaySetupError> {
        let mut bound = Vec::new();
        for &(protocol, address) in &settings.listen {
            let failed = |error| GatewaySetupError::Listen(address, error);
            let listener = TcpListener::bind(address).await.map_err(failed)?;
            let address = listener.local_addr().map_err(failed)?;
            bound.push((Port { protocol, address, has_tls: settings.needs_tls(address) }, listener));
        }
        let tls = bound.iter().any(|(port, _)| port.has_tls).then(|| tls::acceptor(vault, settings, host));
        let (tls, certificate) = tls.transpose()?.unzip();
        let open =
            bound.into_iter().map(|(port, listener)| (port, BoundedListener::new(listener, tls.clone(), LIMITS)));
        let max_rights = if settings.append_only { AccessRights::AppendOnly } else { AccessRights::ReadWrite };
        Ok(Self { open: open.collect(), max_rights, certificate: certificate.flatten() })
    }

    /// Returns each protocol's URL, for clients.
    #[must_use]
    pub fn urls(&self) -> Vec<(GatewayProtocol, String)> {
        self.open.iter().map(|(port, _)| (port.protocol, url(port.has_tls, port.address))).collect()
    }
}

/// The state that all requests share.
struct Gateway {
    store: Arc<VaultStore>,
    keys: AccessKeyStore,
    max_rights: AccessRights,
    metrics: Metrics,
    s3: s3::Service,
    webdav: Arc<webdav::WebdavState>,
    read_ahead: ReadAhead,
}

/// Serves until the future is dropped. That is safe at any time, as nothing is acknowledged before it is stored.
pub async fn serve(session: Session, listeners: Listeners) -> Result<Infallible, prometheus::Error> {
    let keys = AccessKeyStore::of(session.folder());
    let store = VaultStore::new(ObjectStore::new(session));
    let metrics = Metrics::new(listeners.open.iter().map(|(port, _)| port.protocol))?;
    let s3 = s3::Service::new(keys.clone());
    let gateway = Arc::new(Gateway {
        store,
        keys,
        max_rights: listeners.max_rights,
        metrics,
        s3,
        webdav: Arc::default(),
        read_ahead: ReadAhead::default(),
    });
    let listening = join_all(listeners.open.into_iter().map(|(port, listener)| gateway.listen(port, listener)));
    Ok(tokio::join!(listening, Box::pin(s3::clear_abandoned(&gateway.store))).1)
}

impl Gateway {
    async fn listen(self: &Arc<Self>, port: Port, mut listener: BoundedListener) {
        let mut http = http1::Builder::new();
        let mut connections = JoinSet::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_LIMIT);
        loop {
            let (connection, address) = listener.accept().await;
            let gateway = self.clone();
            let line = connection.info(address);
            let interim = InterimSignal::default();
            let stream = TokioIo::new(interim.on(connection.with_write_timeout(WRITE_TIMEOUT)));
            let service = service_fn(move |request: Request<_>| {
                Box::pin(gateway.clone().answer(port, line.clone(), interim.clone(), request.map(Body::new)))
            });
            connections.spawn(http.serve_connection(stream, service));
            while connections.try_join_next().is_some() {}
        }
    }

    /// Serves one request. `line` is its connection, and `interim` makes that connection send `100 Continue` while an
    /// upload is stalled.
    async fn answer(
        self: Arc<Self>,
        port: Port,
        line: ConnectionInfo,
        interim: InterimSignal,
        request: Request,
    ) -> Result<Response, Infallible> {
        let begun = Instant::now();
        let work = line.mark_busy();
        let (head, body) = request.into_parts();
        let [received, sent] =
            ["in", "out"].map(|direction| self.metrics.bytes.with_label_values(&[port.protocol.name(), direction]));
        let is_empty = body.is_end_stream();
        let request_body = RequestBody::new(body, &head.headers, received);
        let version = head.version;
        let send_continue = interim.sender(&head);
        let request = Request::from_parts(head, if is_empty { Body::empty() } else { request_body.body() });

        // The protocol handler calls `admit` once it has verified an access key.
        let is_admitted = Arc::new(AtomicBool::new(false));
        let is_encrypted = line.caller().encrypted;
        let admitted = is_admitted.clone();
        let store = self.store.clone();
        let max_rights = self.max_rights;
        let admit = Arc::new(move |key: AccessKey| {
            line.extend_deadline();
            admitted.store(true, Ordering::Relaxed);
            Caller { store: store.clone(), key: AccessKey { rights: key.rights.min(max_rights), ..key } }
        });

        let answering = async {
            if port.has_tls && !is_encrypted {
                return Err(GatewayError::bad("this port speaks only https://"));
            }
            let response = self.route(port.protocol, request, admit).await?;
            if version == Version::HTTP_10 { body::with_length(response).await } else { Ok(response) }
        };
        let waiting = request_body.keep_alive(&self.read_ahead, send_continue, || is_admitted.load(Ordering::Relaxed));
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
        // Read the rest of an authenticated client's body, so that it sees the response. Anybody else is disconnected.
        if is_admitted.load(Ordering::Relaxed) {
            request_body.drain(begun.elapsed()).await;
        } else {
            set(header::CONNECTION, "close");
        }
        self.metrics.count(port.protocol, status.as_u16(), begun.elapsed().as_secs_f64());
        if let Some(len) = response.body().size_hint().exact() {
            sent.inc_by(len);
            return Ok(response);
        }
        let count = move |buffer: &bytes::Bytes| {
            // Keep the connection marked as busy until the body has been sent.
            let _busy = &work;
            sent.inc_by(buffer.len() as u64);
        };
        Ok(response.map(|body| Body::from_stream(body.into_data_stream().inspect_ok(count))))
    }

    /// Passes a request to its protocol's handler. S3 verifies its own signatures; everything else uses HTTP basic
    /// authentication.
    async fn route(&self, protocol: GatewayProtocol, request: Request, admit: s3::Admit) -> GatewayResult<Response> {
        let wants_metrics = request.uri().path() == METRICS_PATH;
        if protocol == GatewayProtocol::S3 && !wants_metrics {
            return Box::pin(self.s3.answer(request, admit)).await;
        }
        let unknown =
            |why| move || GatewayError::new(StatusCode::UNAUTHORIZED, format!("{why}: see 'potluck serve key'"));
        let Authorization::<Basic>(credentials) =
            request.headers().typed_get().ok_or_else(unknown("give a key's id and secret"))?;
        let key = self.keys.find(credentials.username())?.filter(|key| is_same(&key.secret, credentials.password()));
        let caller = admit(key.ok_or_else(unknown("no key has this id and secret"))?);
        match protocol {
            _ if wants_metrics => Ok(self.metrics.text().map_err(GatewayError::unavailable)?.into_response()),
            GatewayProtocol::Restic => Box::pin(restic::answer(caller, request)).await,
            _ => Box::pin(webdav::answer(self.webdav.clone(), caller, request)).await,
        }
    }
}
