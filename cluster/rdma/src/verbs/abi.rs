//! The binary interface of librdmacm.so.1 and libibverbs.so.1 on 64-bit Linux, as far as it is used.
//!
//! Names are those of `rdma_cma.h` and `verbs.h`. Structures that the library allocates end after the last field that
//! is read.

use std::ffi::{c_char, c_int, c_uint, c_void};
use std::io;
use std::mem::offset_of;
use std::sync::OnceLock;

use rustix::net::addr::SocketAddrStorage;

use super::Unavailable;

pub(super) const PS_TCP: c_int = 0x106;
pub(super) const OPTION_ID: c_int = 0;
pub(super) const OPTION_ID_ACK_TIMEOUT: c_int = 3;
pub(super) const TRANSPORT_IWARP: c_int = 1;
pub(super) const QPT_RC: c_int = 2;
pub(super) const DEVICE_MEM_MGT_EXTENSIONS: c_uint = 1 << 21;

pub(super) const ACCESS_LOCAL_WRITE: c_int = 1;
pub(super) const ACCESS_REMOTE_WRITE: c_int = 2;
pub(super) const ACCESS_REMOTE_READ: c_int = 4;

pub(super) const WR_RDMA_WRITE: c_int = 0;
pub(super) const WR_SEND: c_int = 2;
pub(super) const WR_RDMA_READ: c_int = 4;
pub(super) const WR_SEND_WITH_INV: c_int = 9;
pub(super) const SEND_SIGNALED: c_uint = 2;
pub(super) const SEND_INLINE: c_uint = 8;

/// Values of `enum rdma_cm_event_type`.
pub(super) mod event {
    pub(crate) const ADDR_RESOLVED: i32 = 0;
    pub(crate) const ROUTE_RESOLVED: i32 = 2;
    pub(crate) const CONNECT_REQUEST: i32 = 4;
    pub(crate) const REJECTED: i32 = 8;
    pub(crate) const ESTABLISHED: i32 = 9;
}

#[repr(C)]
pub(super) struct EventChannel {
    pub(super) fd: c_int,
}

#[repr(C)]
pub(super) struct CmId {
    pub(super) verbs: *mut DeviceContext,
    _channel_and_context: [usize; 2],
    pub(super) qp: *mut c_void,
    pub(super) src_addr: SocketAddrStorage,
    pub(super) dst_addr: SocketAddrStorage,
}

#[repr(C)]
pub(super) struct ConnParam {
    pub(super) private_data: *const u8,
    pub(super) private_data_len: u8,
    pub(super) responder_resources: u8,
    pub(super) initiator_depth: u8,
    pub(super) flow_control: u8,
    pub(super) retry_count: u8,
    pub(super) rnr_retry_count: u8,
    pub(super) srq: u8,
    pub(super) qp_num: u32,
}

#[repr(C)]
pub(super) struct CmEvent {
    pub(super) id: *mut CmId,
    _listen_id: usize,
    pub(super) event: c_int,
    pub(super) status: c_int,
    pub(super) conn: ConnParam,
}

/// `struct ibv_device`.
#[repr(C)]
pub(super) struct Device {
    _before_transport_type: [u32; 5],
    pub(super) transport_type: c_int,
}

/// `struct ibv_context`. The calls of the data path are inline functions in C, which go through this table.
#[repr(C)]
pub(super) struct DeviceContext {
    pub(super) device: *const Device,
    _before_poll_cq: [usize; 11],
    pub(super) poll_cq: unsafe extern "C" fn(*mut c_void, c_int, *mut Wc) -> c_int,
    pub(super) req_notify_cq: unsafe extern "C" fn(*mut c_void, c_int) -> c_int,
    _before_post_send: [usize; 12],
    pub(super) post_send: unsafe extern "C" fn(*mut c_void, *mut SendWr, *mut *mut SendWr) -> c_int,
    pub(super) post_recv: unsafe extern "C" fn(*mut c_void, *mut RecvWr, *mut *mut RecvWr) -> c_int,
    _before_num_comp_vectors: [usize; 6],
    pub(super) num_comp_vectors: c_int,
}

#[repr(C, align(8))]
#[derive(Default)]
pub(super) struct DeviceAttr {
    _before_device_cap_flags: [u32; 29],
    pub(super) device_cap_flags: c_uint,
    _before_max_qp_rd_atom: [u32; 6],
    pub(super) max_qp_rd_atom: c_int,
    _before_max_qp_init_rd_atom: [u32; 2],
    pub(super) max_qp_init_rd_atom: c_int,
    _rest: [u32; 18],
}

#[repr(C)]
pub(super) struct CompChannel {
    _context: usize,
    pub(super) fd: c_int,
}

#[repr(C)]
pub(super) struct Mr {
    _before_lkey: [u32; 9],
    pub(super) lkey: u32,
    pub(super) rkey: u32,
}

#[repr(C)]
pub(super) struct QpInitAttr {
    pub(super) qp_context: *mut c_void,
    pub(super) send_cq: *mut c_void,
    pub(super) recv_cq: *mut c_void,
    pub(super) srq: *mut c_void,
    pub(super) max_send_wr: u32,
    pub(super) max_recv_wr: u32,
    pub(super) max_send_sge: u32,
    pub(super) max_recv_sge: u32,
    pub(super) max_inline_data: u32,
    pub(super) qp_type: c_int,
    pub(super) sq_sig_all: c_int,
}

#[repr(C)]
pub(super) struct Sge {
    pub(super) addr: u64,
    pub(super) length: u32,
    pub(super) lkey: u32,
}

#[repr(C)]
pub(super) struct SendWr {
    pub(super) wr_id: u64,
    pub(super) next: *mut SendWr,
    pub(super) sg_list: *mut Sge,
    pub(super) num_sge: c_int,
    pub(super) opcode: c_int,
    pub(super) send_flags: c_uint,
    pub(super) invalidate_rkey: u32,
    pub(super) remote_addr: u64,
    pub(super) rkey: u32,
    pub(super) rest: [u32; 19],
}

#[repr(C)]
pub(super) struct RecvWr {
    pub(super) wr_id: u64,
    pub(super) next: *mut RecvWr,
    pub(super) sg_list: *mut Sge,
    pub(super) num_sge: c_int,
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(super) struct Wc {
    pub(super) wr_id: u64,
    pub(super) status: c_int,
    _opcode_and_vendor_err: [u32; 2],
    pub(super) byte_len: u32,
    _rest: [u32; 6],
}

const _: () = {
    assert!(offset_of!(CmId, qp) == 24 && offset_of!(CmId, dst_addr) == 160);
    assert!(size_of::<ConnParam>() == 24 && offset_of!(CmEvent, conn) == 24);
    assert!(offset_of!(DeviceContext, poll_cq) == 96 && offset_of!(DeviceContext, post_send) == 208);
    assert!(offset_of!(DeviceContext, num_comp_vectors) == 272 && offset_of!(Device, transport_type) == 20);
    assert!(size_of::<DeviceAttr>() == 232 && offset_of!(DeviceAttr, max_qp_init_rd_atom) == 156);
    assert!(size_of::<QpInitAttr>() == 64 && offset_of!(QpInitAttr, qp_type) == 52);
    assert!(size_of::<SendWr>() == 128 && offset_of!(SendWr, rkey) == 48);
    assert!(size_of::<RecvWr>() == 32 && size_of::<Wc>() == 48 && offset_of!(Wc, byte_len) == 20);
};

macro_rules! library {
    ($(fn $name:ident($($parameter:ty),*) $(-> $result:ty)?;)*) => {
        /// The functions of both libraries, which stay loaded.
        pub(super) struct Library {
            $(pub(super) $name: unsafe extern "C" fn($($parameter),*) $(-> $result)?,)*
            _loaded: libloading::Library,
        }

        impl Library {
            fn load() -> Result<Self, libloading::Error> {
                // SAFETY: rdma-core's initialisers have no preconditions, and the signatures are those of its headers.
                // The handle of librdmacm also finds the symbols of libibverbs, on which it depends.
                unsafe {
                    let loaded = libloading::Library::new("librdmacm.so.1")?;
                    Ok(Self {
                        $($name: *loaded.get(stringify!($name))?,)*
                        _loaded: loaded,
                    })
                }
            }
        }
    };
}

library! {
    fn rdma_create_event_channel() -> *mut EventChannel;
    fn rdma_destroy_event_channel(*mut EventChannel);
    fn rdma_create_id(*mut EventChannel, *mut *mut CmId, *mut c_void, c_int) -> c_int;
    fn rdma_destroy_id(*mut CmId) -> c_int;
    fn rdma_migrate_id(*mut CmId, *mut EventChannel) -> c_int;
    fn rdma_set_option(*mut CmId, c_int, c_int, *mut c_void, usize) -> c_int;
    fn rdma_bind_addr(*mut CmId, *const SocketAddrStorage) -> c_int;
    fn rdma_listen(*mut CmId, c_int) -> c_int;
    fn rdma_resolve_addr(*mut CmId, *const SocketAddrStorage, *const SocketAddrStorage, c_int) -> c_int;
    fn rdma_resolve_route(*mut CmId, c_int) -> c_int;
    fn rdma_create_qp(*mut CmId, *mut c_void, *mut QpInitAttr) -> c_int;
    fn rdma_destroy_qp(*mut CmId);
    fn rdma_connect(*mut CmId, *mut ConnParam) -> c_int;
    fn rdma_accept(*mut CmId, *mut ConnParam) -> c_int;
    fn rdma_reject(*mut CmId, *const u8, u8) -> c_int;
    fn rdma_disconnect(*mut CmId) -> c_int;
    fn rdma_get_cm_event(*mut EventChannel, *mut *mut CmEvent) -> c_int;
    fn rdma_ack_cm_event(*mut CmEvent) -> c_int;
    fn rdma_event_str(c_int) -> *const c_char;
    fn ibv_query_device(*mut DeviceContext, *mut DeviceAttr) -> c_int;
    fn ibv_alloc_pd(*mut DeviceContext) -> *mut c_void;
    fn ibv_dealloc_pd(*mut c_void) -> c_int;
    fn ibv_reg_mr(*mut c_void, *mut c_void, usize, c_int) -> *mut Mr;
    fn ibv_dereg_mr(*mut Mr) -> c_int;
    fn ibv_create_comp_channel(*mut DeviceContext) -> *mut CompChannel;
    fn ibv_destroy_comp_channel(*mut CompChannel) -> c_int;
    fn ibv_create_cq(*mut DeviceContext, c_int, *mut c_void, *mut CompChannel, c_int) -> *mut c_void;
    fn ibv_destroy_cq(*mut c_void) -> c_int;
    fn ibv_get_cq_event(*mut CompChannel, *mut *mut c_void, *mut *mut c_void) -> c_int;
    fn ibv_ack_cq_events(*mut c_void, c_uint);
    fn ibv_wc_status_str(c_int) -> *const c_char;
}

impl Library {
    /// Loads the libraries, unless that has succeeded before.
    pub(super) fn get() -> Result<&'static Self, Unavailable> {
        static LOADED: OnceLock<Library> = OnceLock::new();
        if let Some(library) = LOADED.get() {
            return Ok(library);
        }
        let library = Self::load().map_err(|error| {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            Unavailable::Library(cause.unwrap_or_else(|| error.to_string()))
        })?;
        Ok(LOADED.get_or_init(|| library))
    }
}

/// Converts the result of a call of librdmacm, which sets `errno`.
pub(super) fn check_errno(result: c_int) -> io::Result<()> {
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Converts the result of a call of libibverbs, which is the error number.
pub(super) fn check_code(result: c_int) -> io::Result<()> {
    match result {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code.abs())),
    }
}

/// Converts the result of a call that creates an object.
pub(super) fn check_created<T>(object: *mut T) -> io::Result<*mut T> {
    if object.is_null() {
        return Err(io::Error::last_os_error());
    }
    Ok(object)
}
