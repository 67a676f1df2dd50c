//! Errors in the form of the Connect protocol.

use std::collections::{BTreeMap, HashMap};

use annulus_proto::grpc;
use axum::response::Response;
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use http::{HeaderValue, StatusCode, header::ALLOW};
use prost::Message as _;
use serde_json::json;
use tonic::{Code, Status};
use tonic_types::{StatusExt as _, pb};

use super::{JSON, json_response};

pub(super) struct Error {
    http: StatusCode,
    status: Status,
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let http =
            StatusCode::from_u16(connect_code(status.code()).1).expect("a valid status code");
        Self { http, status }
    }
}

impl Error {
    /// A request that is not a JSON call. HTTP has more exact codes for these than gRPC.
    pub(super) fn unsupported(http: StatusCode, message: &str) -> Self {
        let status = grpc::error(
            Code::Unimplemented,
            "UnsupportedRequest",
            message,
            HashMap::new(),
        );
        Self { http, status }
    }

    pub(super) fn into_response(self) -> Response {
        let detail = self.status.get_details_error_info().map(|info| {
            let metadata: BTreeMap<_, _> = info.metadata.iter().collect();
            let readable =
                json!({"reason": info.reason, "domain": info.domain, "metadata": metadata});
            let encoded = STANDARD_NO_PAD.encode(pb::ErrorInfo::from(info).encode_to_vec());
            json!({"type": "google.rpc.ErrorInfo", "value": encoded, "debug": readable})
        });
        let error = json!({
            "code": connect_code(self.status.code()).0,
            "message": self.status.message(),
            "details": detail.as_slice(),
        });
        let mut response = json_response(self.http, error.to_string().into_bytes());
        let headers = response.headers_mut();
        match self.http {
            StatusCode::METHOD_NOT_ALLOWED => {
                headers.insert(ALLOW, HeaderValue::from_static("POST"))
            }
            StatusCode::UNSUPPORTED_MEDIA_TYPE => {
                headers.insert("accept-post", HeaderValue::from_static(JSON))
            }
            _ => None,
        };
        response
    }
}

pub(super) fn bad_field(message: &str) -> Status {
    grpc::error(Code::InvalidArgument, "BadField", message, HashMap::new())
}

/// The name and the HTTP status that the Connect protocol gives a gRPC code.
fn connect_code(code: Code) -> (&'static str, u16) {
    match code {
        Code::Cancelled => ("canceled", 499),
        Code::Ok | Code::Unknown => ("unknown", 500),
        Code::InvalidArgument => ("invalid_argument", 400),
        Code::DeadlineExceeded => ("deadline_exceeded", 504),
        Code::NotFound => ("not_found", 404),
        Code::AlreadyExists => ("already_exists", 409),
        Code::PermissionDenied => ("permission_denied", 403),
        Code::ResourceExhausted => ("resource_exhausted", 429),
        Code::FailedPrecondition => ("failed_precondition", 400),
        Code::Aborted => ("aborted", 409),
        Code::OutOfRange => ("out_of_range", 400),
        Code::Unimplemented => ("unimplemented", 501),
        Code::Internal => ("internal", 500),
        Code::Unavailable => ("unavailable", 503),
        Code::DataLoss => ("data_loss", 500),
        Code::Unauthenticated => ("unauthenticated", 401),
    }
}
