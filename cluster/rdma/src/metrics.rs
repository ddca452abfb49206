//! Every metric of this crate.

weft_proto::metrics! {
    pub(crate) WORK_REQUESTS = "weft_rdma_work_requests_total", Counter, "requests", ["op"],
        "RDMA work requests that this process has posted, by operation: send, read or write.";
    pub(crate) REGISTRATIONS = "weft_rdma_registrations_total", Counter, "registrations", [],
        "Memory regions that this process has registered for RDMA. It grows with connections, not with I/O.";
    pub(crate) REGISTERED_BYTES = "weft_rdma_registered_bytes", Gauge, "bytes", [],
        "Memory that is registered for RDMA, and so counts against the limit of locked memory.";
}
