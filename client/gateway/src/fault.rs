//! Why a request fails, in words that each protocol has.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use potluck_engine::SessionError;
use potluck_engine::session::objects::ObjectError;
use s3s::{S3Error, S3ErrorCode};

use crate::settings::SetupError;

/// A status, with S3's name for it and a sentence.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{why}")]
pub(crate) struct Fault {
    pub(crate) status: StatusCode,
    pub(crate) code: S3ErrorCode,
    why: String,
}

pub(crate) type Outcome<T = ()> = Result<T, Fault>;

impl Fault {
    pub(crate) fn s3(code: S3ErrorCode, why: impl ToString) -> Self {
        Self { status: code.status_code().unwrap_or(StatusCode::BAD_REQUEST), code, why: why.to_string() }
    }

    pub(crate) fn new(status: StatusCode, why: impl ToString) -> Self {
        Self { status, ..Self::bad(why) }
    }

    pub(crate) fn bad(why: impl ToString) -> Self {
        Self::s3(S3ErrorCode::InvalidRequest, why)
    }

    pub(crate) fn denied(why: impl ToString) -> Self {
        Self::s3(S3ErrorCode::AccessDenied, why)
    }

    pub(crate) fn missing() -> Self {
        Self::s3(S3ErrorCode::NoSuchKey, "there is no such file")
    }

    pub(crate) fn unmet() -> Self {
        Self::s3(S3ErrorCode::PreconditionFailed, "the file is not as the request expects it")
    }

    pub(crate) fn unsupported(what: &str) -> Self {
        Self::s3(S3ErrorCode::NotImplemented, format!("this gateway has no {what}"))
    }

    /// The protocol's "try again".
    pub(crate) fn later(why: impl ToString) -> Self {
        Self::s3(S3ErrorCode::ServiceUnavailable, why)
    }
}

/// Logs a failure, but not for each of the requests that it hits.
fn complain(error: &dyn std::error::Error) {
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    if let Ok(mut last) = LAST.lock()
        && last.is_none_or(|at| at.elapsed() >= Duration::from_secs(10))
    {
        *last = Some(Instant::now());
        tracing::warn!("{}", potluck_engine::human::name(error.to_string().as_bytes()));
    }
}

impl From<ObjectError> for Fault {
    /// No failure of the vault is a 404: restic would take that for an empty list, and prune everything.
    fn from(error: ObjectError) -> Self {
        let full = || Self {
            status: StatusCode::INSUFFICIENT_STORAGE,
            ..Self::s3(S3ErrorCode::Custom("QuotaExceeded".into()), &error)
        };
        let fault = match &error {
            ObjectError::Session(cause) => match &**cause {
                SessionError::OverQuota(_) => full(),
                SessionError::Put(why) if why.is_for_space() => full(),
                SessionError::NoRight(_) | SessionError::Ended(_) => Self::denied(&error),
                SessionError::WrongKind { .. } => {
                    Self::new(StatusCode::CONFLICT, "a name cannot be a file and a folder")
                }
                SessionError::Path(why) => Self::bad(why),
                _ => Self::later(&error),
            },
            ObjectError::NoRoom { .. } => full(),
            ObjectError::Busy => Self::s3(S3ErrorCode::SlowDown, &error),
            ObjectError::TooMuch(_) => Self::bad(&error),
            _ => Self::later(&error),
        };
        if fault.status.is_server_error() {
            complain(&error);
        }
        fault
    }
}

impl From<SessionError> for Fault {
    fn from(error: SessionError) -> Self {
        ObjectError::from(error).into()
    }
}

impl From<SetupError> for Fault {
    fn from(error: SetupError) -> Self {
        complain(&error);
        Self::later("the gateway cannot read its keys")
    }
}

impl From<Fault> for S3Error {
    fn from(fault: Fault) -> Self {
        let mut error = Self::with_message(fault.code, fault.why);
        error.set_status_code(fault.status);
        error
    }
}

impl IntoResponse for Fault {
    fn into_response(self) -> Response {
        (self.status, self.why + "\n").into_response()
    }
}
