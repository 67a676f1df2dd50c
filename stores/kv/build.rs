//! Compiles the store's and the example's protos without `protoc`: protox parses, tonic-prost-build generates.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    println!("cargo::rerun-if-changed=examples/sharded_service/greeter.proto");
    let descriptors = protox::compile(
        ["kv.proto", "greeter.proto"],
        ["proto", "examples/sharded_service"],
    )?;
    tonic_prost_build::configure()
        .bytes(".")
        .compile_fds(descriptors)?;
    Ok(())
}
