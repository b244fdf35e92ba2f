//! `--listen`: the name or address under which the controllers serve HTTPS, and the address that they bind for it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};

use anyhow::{Context, bail, ensure};

/// The limits of DNS.
const MAX_HOST_NAME_BYTES: usize = 253;
const MAX_HOST_LABEL_BYTES: usize = 63;

/// What Debian's installer writes into `/etc/hosts` for the machine's own name.
const DEBIAN_OWN_NAME_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// Where the controllers serve HTTPS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenHost {
    /// The name or address in the certificate, spelled as browsers do in an origin, but without brackets.
    pub name: String,
    pub bind_address: IpAddr,
}

/// How the network knows this machine.
struct LocalMachine {
    host_name: String,
    /// The addresses of its interfaces, without those of loopback and IPv6 links.
    addresses: Vec<IpAddr>,
}

impl Default for ListenHost {
    fn default() -> Self {
        Self {
            name: Ipv4Addr::LOCALHOST.to_string(),
            bind_address: Ipv4Addr::LOCALHOST.into(),
        }
    }
}

impl ListenHost {
    /// Checks that `host` is a name or an address of this machine. Blocks while a name is resolved.
    pub fn resolve(host: &str) -> anyhow::Result<Self> {
        let machine = LocalMachine::read()?;
        let name = normalize(host, &machine)?;
        let found = (name.as_str(), 0).to_socket_addrs().ok();
        let found =
            found.with_context(|| format!("this name cannot be resolved; {}", machine.advice()))?;
        let addresses: Vec<IpAddr> = found.map(|address| address.ip()).collect();
        let bind_address = machine.choose_bind_address(&name, &addresses)?;
        TcpListener::bind((bind_address, 0))
            .with_context(|| format!("listen on {bind_address}"))?;
        Ok(Self { name, bind_address })
    }

    /// The URL of a controller.
    pub fn endpoint(&self, port: u16) -> String {
        if self.name.contains(':') {
            format!("https://[{}]:{port}", self.name)
        } else {
            format!("https://{}:{port}", self.name)
        }
    }

    /// What the user may not expect about who can connect.
    pub fn caveat(&self) -> Option<String> {
        let name = &self.name;
        if self.bind_address.is_loopback() {
            return Some(format!(
                "Only this machine can connect, because {name} is on loopback."
            ));
        }
        self.bind_address.is_unspecified().then(|| {
            format!(
                "Here, {name} resolves to loopback, so HTTPS listens on all addresses of this machine.\n\
                 If colleagues cannot resolve that name, give --listen an address instead."
            )
        })
    }
}

impl LocalMachine {
    fn read() -> anyhow::Result<Self> {
        let interfaces = nix::ifaddrs::getifaddrs().context("list this machine's addresses")?;
        let addresses = interfaces.filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
            v4.or(address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
        });
        let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        Ok(Self {
            host_name: host_name.trim().to_ascii_lowercase(),
            addresses: addresses
                .filter(|address| !address.is_loopback() && !is_link_local(*address))
                .collect(),
        })
    }

    fn choose_bind_address(&self, name: &str, resolved: &[IpAddr]) -> anyhow::Result<IpAddr> {
        // More clients have IPv4.
        let own = resolved.iter().filter(|ip| self.addresses.contains(ip));
        if let Some(address) = own.min_by_key(|address| address.is_ipv6()) {
            return Ok(*address);
        }
        let loopback = resolved.iter().filter(|address| address.is_loopback());
        let Some(&loopback) = loopback.min_by_key(|address| address.is_ipv6()) else {
            let others: Vec<String> = resolved.iter().map(IpAddr::to_string).collect();
            bail!(
                "{} is not an address of this machine; {}",
                others.join(" or "),
                self.advice()
            );
        };
        // Other machines resolve this one's own name to an address that we cannot learn, and local commands to
        // loopback. Only a wildcard serves both.
        let label = name.split('.').next();
        let is_own_name = name.parse::<IpAddr>().is_err()
            && label != Some("localhost")
            && (loopback == DEBIAN_OWN_NAME_ADDRESS || label == self.host_name.split('.').next());
        Ok(match loopback {
            IpAddr::V4(_) if is_own_name => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) if is_own_name => Ipv6Addr::UNSPECIFIED.into(),
            _ => loopback,
        })
    }

    fn advice(&self) -> String {
        if self.addresses.is_empty() {
            return "this machine has only loopback addresses".to_owned();
        }
        let addresses: Vec<String> = self.addresses.iter().map(IpAddr::to_string).collect();
        format!(
            "use this machine's name, or one of its addresses: {}",
            addresses.join(", ")
        )
    }
}

/// Refuses what is not one name or address, and returns its usual spelling.
fn normalize(host: &str, machine: &LocalMachine) -> anyhow::Result<String> {
    ensure!(
        !host.contains("://"),
        "this is a URL; give only its host, and the port with --api-port"
    );
    let unbracketed = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let bare = unbracketed.unwrap_or(host);
    let unscoped = bare.split_once('%').map_or(bare, |(address, _)| address);
    let address = unscoped.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
    ensure!(
        !host.contains('*') && !address.is_some_and(|address| address.is_unspecified()),
        "this is a wildcard, but the certificate needs the host that colleagues type; {}",
        machine.advice()
    );
    if let Some(address) = address {
        ensure!(
            !is_link_local(address),
            "browsers cannot open a link-local address; {}",
            machine.advice()
        );
        return Ok(address.to_string());
    }

    let after_host = host.split_once(':').map_or(host, |(_, port)| port);
    ensure!(
        host.parse::<SocketAddr>().is_err() && after_host.parse::<u32>().is_err(),
        "give only a host here, and the port with --api-port"
    );
    let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    ensure!(
        is_host_name(&name),
        "this is neither a host name nor an address; {}",
        machine.advice()
    );
    Ok(name)
}

fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=MAX_HOST_LABEL_BYTES).contains(&label.len())
            && label.trim_matches('-') == label
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    // The resolver would read `10.1` as an address.
    let last_label = name.rsplit('.').next().unwrap_or_default();
    name.len() <= MAX_HOST_NAME_BYTES
        && name.split('.').all(is_label)
        && !last_label.chars().all(|c| c.is_ascii_digit())
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(list: &str) -> Vec<IpAddr> {
        list.split(' ').map(|text| text.parse().unwrap()).collect()
    }

    fn machine() -> LocalMachine {
        LocalMachine {
            host_name: "gpu1".into(),
            addresses: addresses("192.0.2.7 2001:db8::7"),
        }
    }

    #[test]
    fn a_host_is_spelled_as_in_an_origin() {
        for (host, expected) in [
            ("GPU1.Example.", "gpu1.example"),
            ("[2001:DB8:0::7]", "2001:db8::7"),
            ("::ffff:192.0.2.7", "192.0.2.7"),
        ] {
            assert_eq!(normalize(host, &machine()).unwrap(), expected);
        }
    }

    #[test]
    fn what_is_not_one_host_is_refused_with_the_cause() {
        for (hosts, cause) in [
            ("0.0.0.0 :: [::] * *.example", "wildcard"),
            ("https://gpu1 http://[::1]:80/", "URL"),
            ("8443 :8443 gpu1:8443 192.0.2.7:1 [::1]:8443", "--api-port"),
            ("fe80::1 fe80::1%eth0", "link-local"),
            (" 10.1 a..b -a a\"b a,b 192.0.2.7/24", "neither"),
        ] {
            for host in hosts.split(' ') {
                let error = normalize(host, &machine()).unwrap_err().to_string();
                assert!(error.contains(cause), "{host}: {error}");
            }
        }
    }

    #[test]
    fn only_the_machines_own_name_on_loopback_binds_all_addresses() {
        for (name, resolved, expected) in [
            (
                "llm.example",
                "2001:db8::7 127.0.1.1 192.0.2.7",
                "192.0.2.7",
            ),
            ("llm.example", "127.0.1.1", "0.0.0.0"),
            ("gpu1.example", "::1 127.0.0.1", "0.0.0.0"),
            ("127.0.1.1", "127.0.1.1", "127.0.1.1"),
            ("localhost", "::1 127.0.0.1", "127.0.0.1"),
            ("other", "127.0.0.2", "127.0.0.2"),
        ] {
            let chosen = machine().choose_bind_address(name, &addresses(resolved));
            assert_eq!(chosen.unwrap().to_string(), expected, "{name}");
        }
        let foreign = machine().choose_bind_address("gpu2", &addresses("192.0.2.8"));
        let error = foreign.unwrap_err().to_string();
        assert!(error.starts_with("192.0.2.8 is not") && error.contains("192.0.2.7"));
    }
}
