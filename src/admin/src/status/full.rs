//! The status with every real server, which is too large to build before it is serialised.

use super::collector::StatusCollector;
use super::report::Status;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use std::sync::Arc;

/// Serialises as a [`Status`] whose services list all their real servers. The servers are read
/// during the serialisation, which can occupy the calling thread for a long time.
pub struct FullStatus {
    summary: Status,
    collector: Arc<StatusCollector>,
}

impl FullStatus {
    /// Collects everything except the real servers.
    pub async fn collect(collector: Arc<StatusCollector>) -> Self {
        Self {
            summary: collector.collect().await,
            collector,
        }
    }
}

impl Serialize for FullStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Status {
            version,
            node,
            incarnation,
            health,
            cluster,
            nodes,
            vips,
            services: _,
            bfd,
            problems,
            warnings,
            metrics: _,
        } = &self.summary;

        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("version", version)?;
        map.serialize_entry("node", node)?;
        map.serialize_entry("incarnation", incarnation)?;
        map.serialize_entry("health", health)?;
        map.serialize_entry("cluster", cluster)?;
        map.serialize_entry("nodes", nodes)?;
        map.serialize_entry("vips", vips)?;
        map.serialize_entry("services", &Services(self))?;
        map.serialize_entry("bfd", bfd)?;
        map.serialize_entry("problems", problems)?;
        map.serialize_entry("warnings", warnings)?;
        map.end()
    }
}

/// Serialises the `services` array of a [`FullStatus`], reading one service at a time.
struct Services<'a>(&'a FullStatus);

impl Serialize for Services<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let FullStatus { summary, collector } = self.0;
        serializer.collect_seq(collector.list_servers(&summary.services))
    }
}
