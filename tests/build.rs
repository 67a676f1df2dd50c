//! Compiles the descriptors of every `.proto` file, for the test that calls each RPC.

use std::{error::Error, fs, path::Path};

use protox::prost_reflect::prost::Message as _;

fn main() -> Result<(), Box<dyn Error>> {
    let mut files = Vec::new();
    for dir in ["../proto/annulus/v1", "../stores/kv/proto"] {
        println!("cargo::rerun-if-changed={dir}");
        for entry in fs::read_dir(dir)? {
            files.push(entry?.path());
        }
    }
    files.retain(|file| file.extension().is_some_and(|suffix| suffix == "proto"));
    files.sort();
    let descriptors = protox::compile(files, ["../proto", "../stores/kv/proto"])?;
    let out = Path::new(&std::env::var("OUT_DIR")?).join("descriptors");
    Ok(fs::write(out, descriptors.encode_to_vec())?)
}
