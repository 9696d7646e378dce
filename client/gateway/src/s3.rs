//! Serves S3. The crate `s3s` parses requests and verifies their signatures, then calls `operations`.
//!
//! A bucket is a folder of the vault, and an object is a file. An object's ETag, checksums, tags and headers are stored
//! as *notes*: string attributes of the file's entry.

mod attributes;
mod aws_chunked;
mod bucket;
mod checksums;
mod listing;
mod multipart;
mod names;
mod object;
mod operations;
mod validation;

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

use self::checksums::UnsizedBody;
pub(crate) use self::multipart::clear_abandoned_uploads;
use crate::caller::Caller;
use crate::error::{GatewayError, GatewayResult};
use crate::keys::{AccessKey, AccessKeyStore};

/// Most bytes of XML in a request: a list of 10,000 parts.
const XML_LIMIT: usize = 2 << 20;

/// A callback that marks the request as authenticated with this access key, and returns its `Caller`.
pub(crate) type Admit = Arc<dyn Fn(AccessKey) -> Caller + Send + Sync>;

/// The S3 front end.
pub(crate) struct Service(S3Service);

impl Service {
    pub(crate) fn new(keys: AccessKeyStore) -> Self {
        let mut builder = S3ServiceBuilder::new(operations::Operations);
        let mut config = S3Config::default();
        config.xml_max_body_size = XML_LIMIT;
        // An upload without a length reaches `s3s` with an empty body, and must not be given the length 0.
        config.normalize_content_length = false;
        // `validation` expects that the method and the S3 parameters select the operation, and not `x-id`.
        config.operation_id_routing = false;
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_auth(Authenticator(keys.clone()));
        builder.set_access(Authenticator(keys));
        Self(builder.build())
    }

    /// Serves one request. `admit` is called once its signature has been verified.
    pub(crate) async fn answer(&self, request: Request, admit: Admit) -> GatewayResult<Response> {
        let (mut head, body) = request.into_parts();
        let refuse =
            |error| Ok(S3Error::from(error).to_http_response().map_err(GatewayError::unavailable)?.map(Body::new));
        if let Err(error) = validation::check(&head) {
            return refuse(error);
        }

        let body_error = Arc::new(OnceLock::new());
        head.extensions.insert(admit);
        let body = match head.method {
            // `s3s` silently drops CDATA in XML. So reading such a body fails, and `body_error` receives the reason.
            Method::POST if !body.is_end_stream() => {
                s3s::Body::http_body_unsync(validation::without_cdata(body, body_error.clone()))
            }
            // `s3s` refuses an upload without a length. So the body travels past it, in an extension of the request.
            Method::PUT if UnsizedBody::is_needed_for(&head) => {
                head.extensions.insert(UnsizedBody::new(body));
                s3s::Body::empty()
            }
            // `s3s` holds each chunk of an `aws-chunked` body in memory. So the chunks are kept short.
            _ => s3s::Body::http_body_unsync(aws_chunked::bounded(&head.headers, body)),
        };

        let response = self.0.call(Request::from_parts(head, body)).await;
        if let Some(error) = body_error.get() {
            return refuse(error.clone());
        }
        let mut response = response.map_err(|error| GatewayError::bad_request(s3s::StdError::from(error)))?;
        // The operations return 200 even for a range of an object, which HTTP requires to be 206.
        if response.status() == StatusCode::OK && response.headers().contains_key(header::CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        Ok(response.map(Body::new))
    }
}

/// Gives `s3s` the secret for verifying a signature, and afterwards attaches the `Caller` to the request.
struct Authenticator(AccessKeyStore);

impl Authenticator {
    fn key(&self, id: &str) -> GatewayResult<AccessKey> {
        self.0
            .find(id)?
            .ok_or_else(|| GatewayError::s3(S3ErrorCode::InvalidAccessKeyId, "see 'potluck serve key list'"))
    }
}

#[async_trait]
impl S3Auth for Authenticator {
    async fn get_secret_key(&self, id: &str) -> S3Result<SecretKey> {
        Ok(self.key(id)?.secret.into())
    }
}

#[async_trait]
impl S3Access for Authenticator {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        let key = self.key(&request.credentials().ok_or(S3ErrorCode::AccessDenied)?.access_key)?;
        let admit = request.extensions_mut().remove::<Admit>().ok_or(S3ErrorCode::InternalError)?;
        request.extensions_mut().insert(admit(key));
        Ok(())
    }
}

/// For the fuzzer: runs the parsers of the S3 front end.
pub(crate) fn check_parsers(bytes: &[u8], text: &str) {
    aws_chunked::check_parser(bytes);
    validation::check_parser(text);
    names::check_parser(text);
    let _ = (object::parse_tags(text), object::part_range(text, 3));
}
