//! Every RPC in the proto descriptors, with a request that changes nothing.

use std::{collections::BTreeMap, sync::LazyLock};

use annulus_proto::grpc::DESCRIPTORS;
use prost::{Message as _, encoding};
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use prost_types::{
    DescriptorProto, FileDescriptorProto, FileDescriptorSet, field_descriptor_proto::Type,
};

static FILES: LazyLock<Vec<FileDescriptorProto>> = LazyLock::new(|| {
    [
        DESCRIPTORS,
        include_bytes!("../../../stores/kv/src/generated/descriptors.bin"),
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ]
    .into_iter()
    .flat_map(|bytes| FileDescriptorSet::decode(bytes).expect("descriptors").file)
    .collect()
});

static MESSAGES: LazyLock<BTreeMap<String, &DescriptorProto>> = LazyLock::new(|| {
    let mut messages = BTreeMap::new();
    for file in &*FILES {
        for message in &file.message_type {
            messages.insert(format!(".{}.{}", file.package(), message.name()), message);
        }
    }
    messages
});

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("descriptors"));

pub struct Rpc {
    pub path: String,
    pub service: &'static str,
    pub method: &'static str,
    pub returns_mutation: bool,
    pub is_unary: bool,
    input: &'static DescriptorProto,
}

pub fn all() -> Vec<Rpc> {
    let mut rpcs = Vec::new();
    for file in &*FILES {
        for service in &file.service {
            rpcs.extend(service.method.iter().map(|method| Rpc {
                path: format!("/{}.{}/{}", file.package(), service.name(), method.name()),
                service: service.name(),
                method: method.name(),
                returns_mutation: method.output_type() == ".annulus.v1.MutationResponse",
                is_unary: !method.client_streaming() && !method.server_streaming(),
                input: MESSAGES[method.input_type()],
            }));
        }
    }
    rpcs
}

impl Rpc {
    /// The protobuf field number of the request's `ring` field, if it has one.
    pub fn ring_field(&self) -> Option<i32> {
        self.input
            .field
            .iter()
            .find(|field| field.name() == "ring")?
            .number
    }

    /// Encodes a request about `ring`. If the request has a field for its sender, that is set to `node`.
    pub fn request(&self, ring: &str, node: &str) -> Vec<u8> {
        encode(self.input, ring, node)
    }

    /// The same request as JSON.
    pub fn json(&self, ring: &str, node: &str) -> String {
        let input = POOL.get_message_by_name(&format!("annulus.v1.{}", self.input.name()));
        let message =
            DynamicMessage::decode(input.expect(&self.path), &self.request(ring, node)[..]);
        let mut json = serde_json::Serializer::new(Vec::new());
        let options = SerializeOptions::new().skip_default_fields(false);
        let message = message.expect(&self.path);
        message
            .serialize_with_options(&mut json, &options)
            .expect(&self.path);
        String::from_utf8(json.into_inner()).expect(&self.path)
    }
}

fn encode(message: &DescriptorProto, ring: &str, node: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in &message.field {
        let tag = field.number().cast_unsigned();
        let value: Vec<u8> = match (field.name(), field.r#type()) {
            ("ring", Type::String) => ring.into(),
            ("node" | "node_id" | "sender", Type::String) => node.into(),
            ("hello" | "stamp", Type::Message) => encode(MESSAGES[field.type_name()], ring, node),
            // Use an out-of-range value, so that no ring is created and no server is changed.
            ("id" | "slot_bits", Type::Uint32 | Type::Uint64) => {
                encoding::uint32::encode(tag, &99, &mut bytes);
                continue;
            }
            // JSON must state these, and a printer leaves them out unless they are set.
            ("down" | "allowed" | "hash_tags" | "weight", Type::Bool | Type::Uint32) => {
                encoding::uint32::encode(tag, &0, &mut bytes);
                continue;
            }
            ("release" | "never" | "off", Type::Bool) => {
                encoding::bool::encode(tag, &true, &mut bytes);
                continue;
            }
            _ => continue,
        };
        encoding::bytes::encode(tag, &value, &mut bytes);
    }
    bytes
}
