//! Isolates a drill's copy of a controller from everything that it would share with the real site.

use std::net::Ipv4Addr;

use crate::{Config, drill};

impl Config {
    /// Whether `izar restore --drill` made the data directory.
    pub fn is_drill(&self) -> bool {
        drill::is_marked(&self.data_dir)
    }

    /// Removes every setting through which a copy could write to a service that the real site uses.
    ///
    /// There is no wildcard, so a new table does not compile until it is listed here.
    pub fn isolate(&mut self) {
        let Self {
            node,
            models_dir,
            quic,
            members,
            partner,
            audit,
            objects,
            providers,
            cache,
            console,
            alerts,
            traces,
            // The KMS and the identity provider store nothing for a controller.
            kms: _,
            admin: _,
            cluster: _,
            site: _,
            data_dir: _,
            tls: _,
            api: _,
            secrets: _,
            limits: _,
            raft: _,
            log: _,
            scrub: _,
            reader: _,
            // Guards only give verdicts, which guarded projects need in a drill, too.
            guards: _,
        } = self;

        // The real site's agents would follow the copy, because its life has a higher number.
        if !quic.listen.ip().is_loopback() {
            quic.listen.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        members.retain(|member| member.node == *node);
        for member in members {
            member.address = quic.listen;
        }
        // The copy would sweep newer models from a shared folder.
        *models_dir = None;
        *partner = None;
        *traces = None;
        providers.clear();
        audit.syslog = None;
        cache.redis = None;
        cache.redis_password_file = None;
        console.controllers.clear();
        alerts.mail.clear();
        alerts.webhooks.clear();
        if let Some(objects) = objects {
            objects.is_read_only = true;
        }
    }
}
