//! Starts servers for the examples. Tries a local binary, then Docker, then the simulator.

#![allow(clippy::disallowed_methods, reason = "starting servers may block")]

use std::{
    env,
    error::Error,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use quorumlock::sim::SimCluster;

/// A set of servers. Dropping it stops the servers that it started.
pub(crate) struct Masters {
    description: String,
    urls: Vec<String>,
    running: Vec<Running>,
}

enum Running {
    Process(Child),
    Container(String),
    Simulated(SimCluster, usize),
}

impl Masters {
    /// Uses existing servers.
    pub(crate) fn given(urls: Vec<String>) -> Self {
        Self { description: "specified with --nodes".to_owned(), urls, running: Vec::new() }
    }

    /// Starts `count` servers on free loopback ports, or simulates them.
    pub(crate) fn start(count: usize) -> Result<Self, Box<dyn Error>> {
        let servers = ["redis-server", "valkey-server"];
        let server = servers.into_iter().find(|server| works(server, "--version"));
        let mut masters = Self::given(Vec::new());
        if let Some(server) = server {
            masters.start_processes(server, count)?;
            return Ok(masters);
        }

        // Unlike `--version`, `version` checks that the daemon is running.
        if works("docker", "version") && masters.start_containers(count).is_ok() {
            return Ok(masters);
        }

        Ok(Self::simulate(count))
    }

    fn start_processes(&mut self, server: &str, count: usize) -> Result<(), Box<dyn Error>> {
        self.description = format!("{count} local {server} processes");
        for _ in 0..count {
            let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
            self.running.push(Running::Process(start_process(server, address.port())?));
            self.urls.push(format!("redis://{address}"));
            // Until this server listens, the next one could get the same port.
            wait_for(&address.to_string())?;
        }
        Ok(())
    }

    fn start_containers(&mut self, count: usize) -> Result<(), Box<dyn Error>> {
        let image = env::var("QUORUMLOCK_IMAGE").unwrap_or_else(|_| "redis:7".to_owned());
        self.description = format!("{count} Docker containers running {image}");
        for _ in 0..count {
            let (container, address) = start_container(&image)?;
            self.running.push(Running::Container(container));
            self.urls.push(format!("redis://{address}"));
            wait_for(&address)?;
        }
        Ok(())
    }

    fn simulate(count: usize) -> Self {
        let description = format!("{count} simulated nodes; install Redis to use real ones.");
        let cluster = SimCluster::new(count);
        let running = (0..count).map(|node| Running::Simulated(cluster.clone(), node)).collect();
        Self { description, urls: Vec::new(), running }
    }

    /// Returns a description of the servers.
    pub(crate) fn description(&self) -> &str {
        &self.description
    }

    /// Returns the server URLs. Simulated servers have none.
    pub(crate) fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Returns the simulated cluster, if the servers are simulated.
    pub(crate) fn simulated(&self) -> Option<&SimCluster> {
        self.running.iter().find_map(|running| match running {
            Running::Simulated(cluster, _) => Some(cluster),
            Running::Process(_) | Running::Container(_) => None,
        })
    }

    /// Kills the largest possible minority of the servers started here. Returns whether any were
    /// killed.
    pub(crate) fn kill_minority(&mut self) -> bool {
        let minority = self.running.len().saturating_sub(1) / 2;
        self.running.drain(..minority).for_each(stop);
        minority > 0
    }
}

impl Drop for Masters {
    fn drop(&mut self) {
        self.running.drain(..).for_each(stop);
    }
}

fn works(program: &str, command: &str) -> bool {
    let mut run = Command::new(program);
    let run = run.arg(command).stdout(Stdio::null()).stderr(Stdio::null()).status();
    run.is_ok_and(|status| status.success())
}

fn start_process(server: &str, port: u16) -> io::Result<Child> {
    let port = port.to_string();
    let options = ["--port", &port, "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"];
    Command::new(server).args(options).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

fn start_container(image: &str) -> Result<(String, String), Box<dyn Error>> {
    let publish = ["run", "--detach", "--rm", "--publish", "127.0.0.1::6379", image];
    let container = docker(&publish)?;
    let address = docker(&["port", &container, "6379/tcp"])?;
    Ok((container, address.lines().next().unwrap_or_default().to_owned()))
}

fn docker(args: &[&str]) -> Result<String, Box<dyn Error>> {
    let output = Command::new("docker").args(args).output()?;
    if !output.status.success() {
        return Err(format!("`docker {}` failed", args.join(" ")).into());
    }
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

fn wait_for(address: &str) -> Result<(), Box<dyn Error>> {
    for _ in 0..100 {
        if ping(address).is_ok_and(|pong| pong.starts_with(b"+PONG")) {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(50));
    }
    Err(format!("the server at {address} did not reply to PING").into())
}

fn ping(address: &str) -> io::Result<[u8; 7]> {
    let mut connection = TcpStream::connect(address)?;
    connection.set_read_timeout(Some(Duration::from_secs(1)))?;
    connection.write_all(b"PING\r\n")?;
    let mut pong = [0; 7];
    connection.read_exact(&mut pong)?;
    Ok(pong)
}

/// Stops a server. Errors are ignored because it may already have exited.
fn stop(running: Running) {
    match running {
        Running::Process(mut child) => {
            child.kill().ok();
            child.wait().ok();
        }
        Running::Container(id) => {
            let mut kill = Command::new("docker");
            kill.args(["kill", &id]).stdout(Stdio::null()).stderr(Stdio::null()).status().ok();
        }
        Running::Simulated(cluster, node) => cluster.crash(node),
    }
}
