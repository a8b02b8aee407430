//! Adjustments to the HTTP replies that the S3 client sees.
//!
//! | Reply | The client's behaviour | Adjustment |
//! |---|---|---|
//! | A success that repeats a key with `InternalError` or `SlowDown` | It takes the key for an error. | The word is escaped. |
//! | A status that rejects the request, or a success that denies every key | Its error has no type. | The error has the source [`Rejected`]. |
//! | A throttled request | It decides by the status, which can also mean a denial or a missing object. | The error has the source [`Throttled`]. |
//! | A failed put of data | It sends the data again at once. | The caller repeats it once the server is back. |

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};

use crate::error::{Rejected, Throttled};

/// The codes with which S3 reports a failed transfer under the status 400.
const TRANSFER_CODES: [&str; 5] =
    ["RequestTimeout", "IncompleteBody", "BadDigest", "XAmzContentSHA256Mismatch", "ExpiredToken"];

/// The codes that the AWS SDKs treat as throttling, and Cloudflare R2's. S3 can add the prefix `KMS.`.
const THROTTLING_CODES: [&str; 15] = [
    "BandwidthLimitExceeded",
    "EC2ThrottledException",
    "LimitExceededException",
    "PriorRequestNotComplete",
    "ProvisionedThroughputExceededException",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "SlowDown",
    "ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequests",
    "TooManyRequestsException",
    "TransactionInProgressException",
];

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Service(HttpClient);

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
        let is_manifest = path.ends_with(".json") || path.ends_with(".copy");
        let has_data = request.method() == "PUT" && request.body().content_length() > 0 && !is_manifest;
        let repeats_keys =
            request.method() == "POST" && (query.starts_with("delete") || query.starts_with("uploadId="));

        let response = match self.0.execute(request).await {
            Err(error) if has_data => return Err(without_retry(error)),
            response => response?,
        };

        let status = response.status();
        if status.is_success() && !repeats_keys {
            return Ok(response);
        }

        let (parts, body) = response.into_parts();
        let body = match body.bytes().await {
            Err(error) if has_data => return Err(without_retry(error)),
            body => body?,
        };
        let xml = String::from_utf8_lossy(&body);
        let message = || format!("the server replied {status}: {xml}");

        if matches!(status.as_u16(), 429 | 503) || error_codes(&xml).any(is_throttling) {
            // The client repeats any request after an error of the kind `Request`.
            let kind = if has_data { HttpErrorKind::Unknown } else { HttpErrorKind::Request };
            return Err(HttpError::new(kind, Throttled(message())));
        }

        let is_rejected = matches!(status.as_u16(), 400 | 405 | 411 | 413 | 414 | 501);
        let denies_every_key = status.is_success()
            && error_codes(&xml).any(|code| code == "AccessDenied")
            && !xml.contains("<Deleted>");
        let has_failed_transfer = error_codes(&xml).any(|code| TRANSFER_CODES.contains(&code));
        if denies_every_key || (is_rejected && !has_failed_transfer) {
            return Err(without_retry(Rejected(message())));
        }

        let is_busy = status.is_server_error() || status.as_u16() == 408;
        if is_rejected || (has_data && is_busy) {
            return Err(without_retry(std::io::Error::other(message())));
        }

        let body = if status.is_success() { escape_error_words(&xml).into() } else { body.into() };
        Ok(HttpResponse::from_parts(parts, body))
    }
}

/// Returns the error codes in a reply. That of a deletion has one for each key that has failed.
fn error_codes(xml: &str) -> impl Iterator<Item = &str> {
    xml.split("<Code>").skip(1).filter_map(|rest| Some(rest.split_once("</Code>")?.0.trim()))
}

fn is_throttling(code: &str) -> bool {
    THROTTLING_CODES.contains(&code.strip_prefix("KMS.").unwrap_or(code))
}

fn without_retry(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}

/// Returns the same XML document, in which only an error code spells out the words that the client searches for.
fn escape_error_words(xml: &str) -> String {
    let mut xml = xml.to_owned();
    for (word, escaped) in [("InternalError", "&#73;nternalError"), ("SlowDown", "&#83;lowDown")] {
        xml = xml.replace(word, escaped).replace(&format!("<Code>{escaped}"), &format!("<Code>{word}"));
    }
    xml
}
