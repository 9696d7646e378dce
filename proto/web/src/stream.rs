//! A connection's byte stream: TLS if the client begins with a handshake, and plain TCP otherwise.
//!
//! Both kinds share one port, so adding a certificate breaks no health check or metrics scraper. The handshake runs
//! within the first read, so it never blocks the listener.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsAcceptor;

/// The first byte of a TLS handshake. No HTTP request begins with it.
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Duplex for T {}

type BoxedStream = Pin<Box<dyn Duplex>>;

pub(crate) struct MaybeTlsStream {
    opening: BoxFuture<'static, io::Result<BoxedStream>>,
    opened: Option<io::Result<BoxedStream>>,
    /// Set once a handshake has succeeded.
    pub(crate) encrypted: Arc<AtomicBool>,
}

impl MaybeTlsStream {
    pub(crate) fn new(tcp: TcpStream, tls: Option<TlsAcceptor>) -> Self {
        let encrypted = Arc::new(AtomicBool::new(false));
        Self { opening: Box::pin(open(tcp, tls, encrypted.clone())), opened: None, encrypted }
    }

    /// Finishes the handshake, if there is one, and then polls `operation`.
    pub(crate) fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut dyn Duplex>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let opened = match &mut self.opened {
            Some(opened) => opened,
            none => none.insert(ready!(self.opening.as_mut().poll(cx))),
        };
        operation(opened.as_mut().map_err(|error| error.kind())?.as_mut(), cx)
    }
}

async fn open(tcp: TcpStream, tls: Option<TlsAcceptor>, encrypted: Arc<AtomicBool>) -> io::Result<BoxedStream> {
    let mut first = [0];
    if let Some(tls) = tls
        && tcp.peek(&mut first).await? == 1
        && first == [TLS_HANDSHAKE_BYTE]
    {
        let stream = tls.accept(tcp).await?;
        encrypted.store(true, Ordering::Relaxed);
        return Ok(Box::pin(stream));
    }
    Ok(Box::pin(tcp))
}
