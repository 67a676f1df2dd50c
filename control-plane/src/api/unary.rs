//! The descriptors of the unary calls of `Admin`, `Lookup` and `Mover`.

use std::{collections::HashMap, sync::LazyLock};

use annulus_proto::{grpc, v1};
use prost_reflect::{DescriptorPool, MethodDescriptor};

/// A gRPC message starts with a compression flag and a 32-bit length.
pub(super) const PREFIX_BYTES: usize = 5;

const SERVICES: [&str; 3] = [
    v1::admin_server::SERVICE_NAME,
    v1::lookup_server::SERVICE_NAME,
    v1::mover_server::SERVICE_NAME,
];

static BY_PATH: LazyLock<HashMap<String, MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(grpc::DESCRIPTORS).expect("valid descriptors");
    let mut by_path = HashMap::new();
    for service in pool
        .services()
        .filter(|service| SERVICES.contains(&service.full_name()))
    {
        let unary = service
            .methods()
            .filter(|method| !method.is_client_streaming() && !method.is_server_streaming());
        by_path.extend(unary.map(|method| {
            (
                format!("/{}/{}", service.full_name(), method.name()),
                method,
            )
        }));
    }
    by_path
});

/// The method at a path such as `/annulus.v1.Admin/JoinNode`.
pub(super) fn find(path: &str) -> Option<MethodDescriptor> {
    BY_PATH.get(path).cloned()
}

#[cfg(test)]
pub(super) fn all() -> impl Iterator<Item = MethodDescriptor> {
    BY_PATH.values().cloned()
}
