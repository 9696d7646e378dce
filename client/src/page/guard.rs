//! Keeps other users and other web sites out, and sets the policy of every answer.
//!
//! Only the page's own files may run scripts. All else is sandboxed, whatever its route and its type.

use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use potluck_web::{Access, Line, Refusal};

const OWN_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob:; media-src \
                          'self'; frame-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
                          frame-ancestors 'none'; require-trusted-types-for 'script'";
const SANDBOX: &str = "sandbox; default-src 'none'; frame-ancestors 'self'";

/// Marks an answer as one of the page's own files.
#[derive(Clone)]
pub(super) struct OwnFile;

/// Who may call on a listener.
#[derive(Clone, Copy)]
pub(super) enum Reach {
    Machine,
    /// Anybody who speaks TLS.
    House,
}

pub(super) async fn around(
    State(reach): State<Reach>,
    ConnectInfo(line): ConnectInfo<Line>,
    request: Request,
    next: Next,
) -> Response {
    let caller = line.caller();
    // Without a token this checks the Host and the Origin. The routes then ask for their secrets.
    let mut response = match (reach, Access::default().admit(&caller, request.headers())) {
        (Reach::House, _) if !caller.encrypted => {
            Refusal::Unencrypted.response("begin this page's address with https://".into())
        }
        (_, Ok(())) | (Reach::House, Err(Refusal::NoToken)) => next.run(request).await,
        (Reach::House, Err(refusal)) => refusal.response("another site may not use this page".into()),
        (Reach::Machine, Err(refusal)) => refusal.response("this page is only for its own machine".into()),
    };
    let policy = if response.extensions().get::<OwnFile>().is_some() { OWN_POLICY } else { SANDBOX };
    let headers = [
        ("content-security-policy", policy),
        ("x-content-type-options", "nosniff"),
        ("cache-control", "no-store"),
        ("referrer-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
    ];
    for (name, value) in headers {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

pub(super) fn bearer(headers: &HeaderMap) -> &str {
    headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "))
        .unwrap_or_default()
}

pub(super) fn locked() -> Response {
    (StatusCode::UNAUTHORIZED, [(header::CONNECTION, "close")], "'potluck open' opens this page").into_response()
}
