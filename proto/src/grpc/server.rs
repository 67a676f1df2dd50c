//! Reflection, and the layer that keeps errors within the size limit of headers.

use axum::{body::Body, http::HeaderMap, middleware::map_response, response::Response};
use http_body_util::BodyExt as _;
use tonic::{Status, service::Routes};
use tonic_reflection::{pb, server::Builder};

use super::{MAX_MESSAGE, shorten};

/// The encoded `FileDescriptorSet` of `annulus.v1`.
#[doc(hidden)]
pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");

/// Adds reflection that lists `services`, and bounds the size of errors. Call it after the last
/// service is added. `extra_descriptors` cover packages other than `annulus.v1` and health.
///
/// # Panics
/// If one of `extra_descriptors` is not an encoded `FileDescriptorSet`.
#[must_use]
pub fn standard(routes: Routes, services: &[&str], extra_descriptors: &[&'static [u8]]) -> Routes {
    add_reflection(routes, services, extra_descriptors)
        .expect("valid descriptors")
        .into_axum_router()
        .layer(map_response(shorten_errors))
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

async fn shorten_errors(mut response: Response) -> Response {
    if response.headers().contains_key(Status::GRPC_STATUS) {
        shorten_error(response.headers_mut());
        return response;
    }
    // A stream that fails later has its status in the trailers.
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                shorten_error(trailers);
            }
            frame
        }))
    })
}

/// The details stay in the headers. [`super::error`] has bounded them.
fn shorten_error(headers: &mut HeaderMap) {
    let message = headers.get(Status::GRPC_MESSAGE);
    if message.is_some_and(|message| message.len() > MAX_MESSAGE)
        && let Some(status) = Status::from_header_map(headers)
    {
        // Percent-encoded text is always a valid header value.
        let _ = Status::new(status.code(), shorten(status.message())).add_header(headers);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::grpc::{cause, error};

    #[test]
    fn a_huge_error_is_truncated_to_8_kib_and_keeps_its_reason() {
        let message = format!("found {}; fix it", "€".repeat(50_000));
        for status in [
            error(Code::InvalidArgument, "BadField", &message, [].into()),
            Status::invalid_argument(&message),
        ] {
            let mut headers = HeaderMap::new();
            status.add_header(&mut headers).unwrap();
            shorten_error(&mut headers);
            assert!(headers.values().map(|value| value.len()).sum::<usize>() < 7_500);
            let sent = Status::from_header_map(&headers).unwrap();
            assert!(sent.message().ends_with("; fix it"));
            assert_eq!(cause(&sent), cause(&status));
        }
    }
}
