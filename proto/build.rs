//! Compiles the gRPC services, without protoc: a fresh machine has a Rust toolchain and nothing else.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed=proto");
    #[cfg(feature = "grpc")]
    {
        let compile = |file: &str| protox::compile([file], ["proto"]);
        // With default methods, a new call does not break other implementations of a service's trait.
        tonic_prost_build::configure()
            .generate_default_stubs(true)
            .compile_fds(compile("proto/admin.proto")?)?;
        // Default methods would remove the released associated type of this file's stream.
        tonic_prost_build::configure().compile_fds(compile("proto/metadata.proto")?)?;
    }
    Ok(())
}
