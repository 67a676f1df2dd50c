//! Compiles the store's and the example's protos without `protoc`: protox parses, tonic-prost-build generates.

use protox::prost_reflect::prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=examples/sharded_service/greeter.proto");
    let descriptors = protox::compile(
        ["kv.proto", "greeter.proto"],
        ["proto", "examples/sharded_service"],
    )?;
    let served = protox::compile(["kv.proto"], ["proto"])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("kv.descriptors"), served.encode_to_vec())?;
    tonic_prost_build::configure()
        .bytes(".")
        .compile_fds(descriptors)?;
    Ok(())
}
