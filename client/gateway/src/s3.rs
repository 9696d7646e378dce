//! S3, through the crate s3s, which reads the requests and checks their signatures. Buckets are folders.

mod attributes;
mod bucket;
mod chunks;
mod front;
mod listing;
mod multipart;
mod names;
mod object;
mod operations;
mod sums;

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3Error, S3ErrorCode, S3Result};

pub(crate) use self::multipart::clear_abandoned;
use self::sums::Unsized;
use crate::caller::Caller;
use crate::fault::{Fault, Outcome};
use crate::keys::{Key, Keys};

/// Most bytes of XML in a request: a list of 10,000 parts.
const XML_LIMIT: usize = 2 << 20;

/// Tells the server that a request has shown this key.
pub(crate) type Admit = Arc<dyn Fn(Key) -> Caller + Send + Sync>;

pub(crate) struct Service(S3Service);

impl Service {
    pub(crate) fn new(keys: Keys) -> Self {
        let mut builder = S3ServiceBuilder::new(operations::Operations);
        let mut config = S3Config::default();
        config.xml_max_body_size = XML_LIMIT;
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_auth(Guard(keys.clone()));
        builder.set_access(Guard(keys));
        Self(builder.build())
    }

    pub(crate) async fn answer(&self, request: Request, admit: Admit) -> Outcome<Response> {
        let (mut head, body) = request.into_parts();
        let refuse = |fault| Ok(S3Error::from(fault).to_http_response().map_err(Fault::later)?.map(Body::new));
        if let Err(fault) = front::check(&head) {
            return refuse(fault);
        }
        let in_body = Arc::new(OnceLock::new());
        head.extensions.insert(admit);
        let body = match head.method {
            Method::POST if !body.is_end_stream() => {
                s3s::Body::http_body_unsync(front::without_cdata(body, in_body.clone()))
            }
            Method::PUT if Unsized::fits(&head) => {
                head.extensions.insert(Unsized::new(body));
                s3s::Body::empty()
            }
            _ => s3s::Body::http_body_unsync(chunks::bounded(&head.headers, body)),
        };
        let response = self.0.call(Request::from_parts(head, body)).await;
        if let Some(fault) = in_body.get() {
            return refuse(fault.clone());
        }
        let mut response = response.map_err(|error| Fault::bad(s3s::StdError::from(error)))?;
        if response.status() == StatusCode::OK && response.headers().contains_key(header::CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        Ok(response.map(Body::new))
    }
}

struct Guard(Keys);

impl Guard {
    fn key(&self, id: &str) -> Outcome<Key> {
        self.0.find(id)?.ok_or_else(|| Fault::s3(S3ErrorCode::InvalidAccessKeyId, "see 'potluck serve key list'"))
    }
}

#[async_trait]
impl S3Auth for Guard {
    async fn get_secret_key(&self, id: &str) -> S3Result<SecretKey> {
        Ok(self.key(id)?.secret.into())
    }
}

#[async_trait]
impl S3Access for Guard {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        let key = self.key(&request.credentials().ok_or(S3ErrorCode::AccessDenied)?.access_key)?;
        let admit = request.extensions_mut().remove::<Admit>().ok_or(S3ErrorCode::InternalError)?;
        request.extensions_mut().insert(admit(key));
        Ok(())
    }
}

pub(crate) fn check_parsers(bytes: &[u8], text: &str) {
    chunks::check_parser(bytes);
    front::check_parser(text);
    names::check_parser(text);
    let _ = (object::tags_of(text), object::part_range(text, 3));
}
