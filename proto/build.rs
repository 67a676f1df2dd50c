//! Compiles the .proto files without `protoc`: protox parses, tonic-prost-build generates.

use protox::prost_reflect::prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "common", "status", "plan", "explain", "admin", "watch", "agent", "raft", "upgrade",
        "recovery", "lookup",
    ]
    .map(|name| format!("annulus/v1/{name}.proto"));
    println!("cargo::rerun-if-changed=annulus");
    let descriptors = protox::compile(files, ["."])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("annulus.descriptors"), descriptors.encode_to_vec())?;
    let grpc = std::env::var_os("CARGO_FEATURE_GRPC").is_some();
    tonic_prost_build::configure()
        .bytes(".")
        .boxed(".annulus.v1.Lineage.view")
        .build_client(grpc)
        .build_server(grpc)
        .compile_fds(descriptors)?;
    Ok(())
}
