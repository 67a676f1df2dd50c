//! Generates the committed Rust code of the `.proto` files, without `protoc`. Run it with `cargo x proto`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Result;
use protox::prost_reflect::prost::Message as _;

/// One protobuf package. Paths are relative to the repository.
struct Package {
    /// The directory that imports start from.
    include: &'static str,
    /// The directory of the `.proto` files.
    source: &'static str,
    output: &'static str,
    /// Whether to write the descriptors that gRPC reflection serves.
    is_reflected: bool,
}

const PACKAGES: [Package; 6] = [
    Package {
        include: "proto",
        source: "proto/annulus/v1",
        output: "proto/src/generated",
        is_reflected: true,
    },
    Package {
        include: "stores/kv/proto",
        source: "stores/kv/proto",
        output: "stores/kv/src/generated",
        is_reflected: true,
    },
    Package {
        include: "crates/shard/proto",
        source: "crates/shard/proto",
        output: "crates/shard/src/generated",
        is_reflected: false,
    },
    Package {
        include: "examples/counter",
        source: "examples/counter",
        output: "examples/counter/src/generated",
        is_reflected: false,
    },
    Package {
        include: "examples/ledger",
        source: "examples/ledger",
        output: "examples/ledger/src/generated",
        is_reflected: true,
    },
    Package {
        include: "stores/kv/examples/sharded_service",
        source: "stores/kv/examples/sharded_service",
        output: "stores/kv/examples/sharded_service/generated",
        is_reflected: false,
    },
];

/// Messages that were released with `Eq` and `Hash`, and their parts. prost omits both once a message contains
/// a map or a list of messages. A path with a leading dot would also match the nested types.
const HASHABLE: [&str; 6] = [
    "annulus.v1.AdoptRingRequest",
    "annulus.v1.ChangeStatus",
    "annulus.v1.FoundRingRequest",
    "annulus.v1.MemberSurvey",
    "annulus.v1.SlotMap",
    "annulus.v1.SlotMap.Row",
];

fn main() -> Result<()> {
    for package in &PACKAGES {
        for (path, content) in package.outdated_files()? {
            fs::create_dir_all(in_repository(package.output))?;
            fs::write(&path, content)?;
            println!("wrote {}", path.canonicalize()?.display());
        }
    }
    Ok(())
}

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

impl Package {
    /// The generated files that are missing or differ, with their correct content.
    fn outdated_files(&self) -> Result<Vec<(PathBuf, Vec<u8>)>> {
        let scratch = tempfile::tempdir()?;
        self.generate(scratch.path())?;
        let mut outdated = Vec::new();
        for entry in fs::read_dir(&scratch)? {
            let entry = entry?;
            let committed = in_repository(self.output).join(entry.file_name());
            let content = fs::read(entry.path())?;
            if !fs::read(&committed).is_ok_and(|found| found == content) {
                outdated.push((committed, content));
            }
        }
        Ok(outdated)
    }

    fn generate(&self, output: &Path) -> Result<()> {
        let mut files = Vec::new();
        for entry in fs::read_dir(in_repository(self.source))? {
            files.push(entry?.path());
        }
        files.retain(|file| file.extension().is_some_and(|suffix| suffix == "proto"));
        anyhow::ensure!(!files.is_empty(), "{} has no .proto file", self.source);
        files.sort();
        let descriptors = protox::compile(files, [in_repository(self.include)])?;
        if self.is_reflected {
            fs::write(output.join("descriptors.bin"), descriptors.encode_to_vec())?;
        }
        let needs_grpc = r#"#[cfg(feature = "grpc")]"#;
        let mut builder = tonic_prost_build::configure();
        for message in HASHABLE {
            builder = builder.type_attribute(message, "#[derive(Eq, Hash)]");
        }
        builder
            .btree_map(".annulus.v1.ChangeStatus.dropped")
            .bytes(".")
            .boxed(".annulus.v1.Lineage.view")
            .client_mod_attribute("annulus.v1", needs_grpc)
            .server_mod_attribute("annulus.v1", needs_grpc)
            .out_dir(output)
            .compile_fds(descriptors)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_generated_protobuf_code_is_current() {
        for package in &super::PACKAGES {
            let outdated = package.outdated_files().expect("the .proto files compile");
            let paths = Vec::from_iter(outdated.into_iter().map(|(path, _)| path));
            assert!(paths.is_empty(), "run `cargo x proto` to update {paths:?}");
        }
    }
}
