//! Corrects the responses of an S3 server before `object_store` reads them.
//!
//! - The body of an error response is reduced to its code and its message. `object_store` prints that body, and Amazon includes the secret
//!   session token in some bodies, such as those of `ExpiredToken` and `SignatureDoesNotMatch`.
//! - The status 200 of a response with a byte range, which some servers send, becomes the 206 that `object_store` requires. That is safe,
//!   because `object_store` checks the range itself.

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use reqwest::StatusCode;
use reqwest::header::CONTENT_RANGE;

const TOKEN_HEADER: &str = "x-amz-security-token";

/// Creates the HTTP clients of a bucket.
#[derive(Debug)]
pub(super) struct Connector;

#[derive(Debug)]
struct Client(HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Client(client)))
    }
}

#[tonic::async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let token = request.headers().get(TOKEN_HEADER).cloned();
        let (mut head, mut body) = self.0.execute(request).await?.into_parts();
        if head.status == StatusCode::OK && head.headers.contains_key(CONTENT_RANGE) {
            head.status = StatusCode::PARTIAL_CONTENT;
        } else if !head.status.is_success() {
            // A failure to read the body is ignored, because the status alone is still useful.
            let bytes = body.bytes().await.unwrap_or_default();
            let token = token.as_ref().and_then(|token| token.to_str().ok());
            body = summary(&String::from_utf8_lossy(&bytes), token).into();
        }
        Ok(HttpResponse::from_parts(head, body))
    }
}

/// Returns the code and the message in the body of an error, without the session token.
fn summary(body: &str, token: Option<&str>) -> String {
    let element = |name| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0)
    };
    let parts: Vec<_> = ["Code", "Message"]
        .into_iter()
        .filter_map(element)
        .collect();
    let text = parts.join(": ");
    match token.filter(|token| !token.is_empty()) {
        Some(token) => text.replace(token, "(the session token)"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_body_of_an_error_keeps_the_token() {
        for (body, want) in [
            (
                "<Error><Code>ExpiredToken</Code><Message>Expired.</Message><Token-0>s3cret</Token-0></Error>",
                "ExpiredToken: Expired.",
            ),
            (
                "<Error><Message>Bad token s3cret</Message></Error>",
                "Bad token (the session token)",
            ),
            ("<html>x-amz-security-token: s3cret</html>", ""),
        ] {
            assert_eq!(summary(body, Some("s3cret")), want);
        }
    }
}
