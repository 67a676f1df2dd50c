//! Reflection, and the layer that gives each caller errors in the form that it can read.
//!
//! Handlers attach a bare [`v1::Refused`], and servers exchange that form, so a forwarded call
//! works between any two versions. Only the server that faces the caller converts it.

use std::collections::HashMap;

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, header::USER_AGENT},
    middleware::{Next, from_fn},
    response::Response,
};
use http_body_util::BodyExt as _;
use prost::Message as _;
use tonic::{Status, service::Routes};
use tonic_reflection::{pb, server::Builder};

use super::{ERROR_METADATA, STANDARD_ERRORS, error, legacy_cause, shorten};
use crate::v1;

/// The encoded `FileDescriptorSet` of `annulus.v1`.
#[doc(hidden)]
pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");
/// The header size limit for errors to 0.1.0 clients, just under tonic's 16 KiB. Those clients cannot use a
/// slot list's hash in its place, so they get every list that fits.
const MAX_LEGACY_HEADERS: usize = 16_000;

/// Adds reflection that lists `services`, and standard, bounded errors. Call it after the last
/// service is added. `extra_descriptors` cover packages other than `annulus.v1` and health.
///
/// # Panics
/// If one of `extra_descriptors` is not an encoded `FileDescriptorSet`.
#[must_use]
pub fn standard(routes: Routes, services: &[&str], extra_descriptors: &[&'static [u8]]) -> Routes {
    add_reflection(routes, services, extra_descriptors)
        .expect("valid descriptors")
        .into_axum_router()
        .layer(from_fn(convert_errors))
        .into()
}

/// The reflection of [`standard`] alone. Adds nothing if `services` has reflection of its own.
///
/// # Errors
/// If one of `extra_descriptors` is not an encoded `FileDescriptorSet`.
pub fn add_reflection(
    routes: Routes,
    services: &[&str],
    extra_descriptors: &[&'static [u8]],
) -> Result<Routes, tonic_reflection::server::Error> {
    let names = [
        pb::v1::server_reflection_server::SERVICE_NAME,
        pb::v1alpha::server_reflection_server::SERVICE_NAME,
    ];
    if services.iter().any(|service| names.contains(service)) {
        return Ok(routes);
    }
    let reflection = || {
        let built_in = [
            DESCRIPTORS,
            // Reflection clients need this to display `ErrorInfo`.
            tonic_types::pb::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            pb::v1::FILE_DESCRIPTOR_SET,
        ];
        let mut builder = Builder::configure().with_service_name(names[0]);
        for set in built_in.iter().chain(extra_descriptors) {
            builder = builder.register_encoded_file_descriptor_set(set);
        }
        services
            .iter()
            .copied()
            .fold(builder, Builder::with_service_name)
    };
    Ok(routes
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?))
}

async fn convert_errors(request: Request, next: Next) -> Response {
    let legacy = is_legacy(request.headers());
    let mut response = next.run(request).await;
    if response.headers().contains_key(Status::GRPC_STATUS) {
        convert(response.headers_mut(), legacy);
        return response;
    }
    // A stream that fails later has its status in the trailers.
    response.map(|body| {
        Body::new(body.map_frame(move |mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                convert(trailers, legacy);
            }
            frame
        }))
    })
}

fn is_legacy(request: &HeaderMap) -> bool {
    let agent = request
        .get(USER_AGENT)
        .and_then(|agent| agent.to_str().ok());
    agent.is_some_and(|agent| agent.contains("tonic/")) && !request.contains_key(STANDARD_ERRORS)
}

fn size(headers: &HeaderMap) -> usize {
    headers.values().map(|value| value.len()).sum()
}

fn metadata(headers: &HeaderMap) -> HashMap<String, String> {
    let named = headers.iter().filter_map(|(name, value)| {
        Some((
            name.as_str().strip_prefix(ERROR_METADATA)?,
            value.to_str().ok()?,
        ))
    });
    named
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

fn convert(headers: &mut HeaderMap, legacy: bool) {
    if !headers.contains_key(Status::GRPC_MESSAGE)
        || (legacy && size(headers) <= MAX_LEGACY_HEADERS)
    {
        return;
    }
    let Some(status) = Status::from_header_map(headers) else {
        return;
    };
    let (code, message) = (status.code(), shorten(status.message()));
    let converted = match legacy_cause(&status) {
        Some(v1::Refused { name, .. }) if legacy => {
            let cause = v1::Refused { name, message };
            Status::with_details(code, &cause.message, cause.encode_to_vec().into())
        }
        Some(cause) => error(code, &cause.name, &message, metadata(headers)),
        // Details that are already standard stay in the headers.
        None => Status::new(code, message),
    };
    // Percent-encoded and Base64 text are always valid header values.
    let _ = converted.add_header(headers);
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_huge_error_is_truncated_to_8_kib_and_keeps_its_reason_in_old_and_new_formats() {
        let cause = v1::Refused {
            name: "BadField".to_owned(),
            message: format!("found {}; fix it", "€".repeat(50_000)),
        };
        let details = cause.encode_to_vec().into();
        let status = Status::with_details(Code::InvalidArgument, cause.message, details);
        for legacy in [true, false] {
            let mut headers = HeaderMap::new();
            status.add_header(&mut headers).unwrap();
            convert(&mut headers, legacy);
            assert!(size(&headers) < 7_500);
            let sent = Status::from_header_map(&headers).unwrap();
            assert!(sent.message().ends_with("; fix it"));
            assert_eq!(legacy_cause(&sent).is_some(), legacy);
            assert_eq!(crate::grpc::cause(&sent).unwrap().name, "BadField");
        }
    }
}
