//! Runs nginx or HAProxy in front of a gRPC server.

use std::time::Duration;

use annulus_test_support::ports::free_endpoint;
use tempfile::TempDir;
use tokio::{
    net::TcpStream,
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::isolation::LIMIT;

pub struct Proxy {
    pub program: &'static str,
    arguments: &'static str,
    config: &'static str,
}

pub const PROXIES: [Proxy; 2] = [
    Proxy {
        program: "haproxy",
        arguments: "-db -f proxy.conf",
        config: include_str!("../../../tests/external/proxies/haproxy.conf"),
    },
    Proxy {
        program: "nginx",
        arguments: "-p . -c proxy.conf -e stderr",
        config: include_str!("../../../tests/external/proxies/nginx.conf"),
    },
];

/// A proxy's process, which ends when this is dropped.
pub struct Running {
    pub address: String,
    _child: Child,
    _directory: TempDir,
}

impl Proxy {
    pub async fn start(&self, target: &str) -> Running {
        let (address, directory) = (free_endpoint(), tempfile::tempdir().unwrap());
        let config = self.config.replace("FRONT", &address);
        let path = directory.path().join("proxy.conf");
        std::fs::write(path, config.replace("BACK", target)).unwrap();
        let child = Command::new(self.program)
            .args(self.arguments.split(' '))
            .current_dir(&directory)
            .kill_on_drop(true)
            .spawn()
            .expect("the proxy is on the PATH");
        let listens = async {
            while TcpStream::connect(&address).await.is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(LIMIT, listens).await.unwrap();
        Running {
            address,
            _child: child,
            _directory: directory,
        }
    }
}
