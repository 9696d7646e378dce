//! The error of a failed request, and its mapping from the engine's errors. S3 sends it as XML with an error code;
//! WebDAV and restic send the HTTP status and the message.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use potluck_engine::SessionError;
use potluck_engine::session::objects::ObjectError;
use s3s::{S3Error, S3ErrorCode};

use crate::settings::GatewaySetupError;

/// An HTTP status, with an S3 error code and a message for the client.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{why}")]
pub(crate) struct GatewayError {
    pub(crate) status: StatusCode,
    pub(crate) code: S3ErrorCode,
    why: String,
}

pub(crate) type GatewayResult<T = ()> = Result<T, GatewayError>;

impl GatewayError {
    pub(crate) fn s3(code: S3ErrorCode, why: impl ToString) -> Self {
        Self { status: code.status_code().unwrap_or(StatusCode::BAD_REQUEST), code, why: why.to_string() }
    }

    pub(crate) fn new(status: StatusCode, why: impl ToString) -> Self {
        Self { status, ..Self::bad_request(why) }
    }

    pub(crate) fn bad_request(why: impl ToString) -> Self {
        Self::s3(S3ErrorCode::InvalidRequest, why)
    }

    pub(crate) fn denied(why: impl ToString) -> Self {
        Self::s3(S3ErrorCode::AccessDenied, why)
    }

    pub(crate) fn not_found() -> Self {
        Self::s3(S3ErrorCode::NoSuchKey, "there is no such file")
    }

    pub(crate) fn precondition_failed() -> Self {
        Self::s3(S3ErrorCode::PreconditionFailed, "the file is not as the request expects it")
    }

    pub(crate) fn unsupported(what: &str) -> Self {
        Self::s3(S3ErrorCode::NotImplemented, format!("this gateway has no {what}"))
    }

    /// A temporary failure (503), which the client should retry.
    pub(crate) fn unavailable(why: impl ToString) -> Self {
        Self::s3(S3ErrorCode::ServiceUnavailable, why)
    }
}

/// Logs an error at most once in ten seconds, since one outage fails many requests.
fn log_rate_limited(error: &dyn std::error::Error) {
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    if let Ok(mut last) = LAST.lock()
        && last.is_none_or(|at| at.elapsed() >= Duration::from_secs(10))
    {
        *last = Some(Instant::now());
        tracing::warn!("{}", potluck_engine::human::name(error.to_string().as_bytes()));
    }
}

impl From<ObjectError> for GatewayError {
    /// Never returns 404 for a failure of the vault: restic would take that for an empty list, and prune everything.
    fn from(error: ObjectError) -> Self {
        let full = || Self {
            status: StatusCode::INSUFFICIENT_STORAGE,
            ..Self::s3(S3ErrorCode::Custom("QuotaExceeded".into()), &error)
        };
        let converted = match &error {
            ObjectError::Session(cause) => match &**cause {
                SessionError::OverQuota(_) => full(),
                SessionError::Put(why) if why.is_out_of_space() => full(),
                SessionError::NoRight(_) | SessionError::Ended(_) => Self::denied(&error),
                SessionError::WrongKind { .. } => {
                    Self::new(StatusCode::CONFLICT, "a name cannot be a file and a folder")
                }
                SessionError::Path(why) => Self::bad_request(why),
                _ => Self::unavailable(&error),
            },
            ObjectError::NoRoom { .. } => full(),
            ObjectError::Busy => Self::s3(S3ErrorCode::SlowDown, &error),
            ObjectError::LimitExceeded(_) => Self::bad_request(&error),
            _ => Self::unavailable(&error),
        };
        if converted.status.is_server_error() {
            log_rate_limited(&error);
        }
        converted
    }
}

impl From<SessionError> for GatewayError {
    fn from(error: SessionError) -> Self {
        ObjectError::from(error).into()
    }
}

impl From<GatewaySetupError> for GatewayError {
    fn from(error: GatewaySetupError) -> Self {
        log_rate_limited(&error);
        Self::unavailable("the gateway cannot read its keys")
    }
}

impl From<GatewayError> for S3Error {
    fn from(error: GatewayError) -> Self {
        let mut converted = Self::with_message(error.code, error.why);
        converted.set_status_code(error.status);
        converted
    }
}

impl IntoResponse for GatewayError {
    fn into_response(self) -> Response {
        (self.status, self.why + "\n").into_response()
    }
}
