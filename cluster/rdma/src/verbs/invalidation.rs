//! Falls back from Send with Invalidate to a plain Send, after which the host invalidates its key itself.
//!
//! A card may state the memory management extensions while its provider refuses the opcode. Broadcom's provider does so before
//! rdma-core 47.

use std::ffi::c_int;
use std::{io, ptr};

use super::abi::{SendWr, WR_SEND, WR_SEND_WITH_INV, check_code};

/// Posts the chain of `requests` with the provider's `post`, which returns an error number and names the first request that it
/// has refused. Returns `false` if the provider has refused Send with Invalidate.
pub(super) fn post_or_fall_back(
    requests: &mut [SendWr],
    mut post: impl FnMut(*mut SendWr, &mut *mut SendWr) -> c_int,
) -> io::Result<bool> {
    let mut refused = ptr::null_mut();
    let Err(error) = check_code(post(requests.as_mut_ptr(), &mut refused)) else {
        return Ok(true);
    };
    let is_refused = |request: &SendWr| ptr::eq(request, refused) && request.opcode == WR_SEND_WITH_INV;
    let index = requests.iter().position(is_refused).ok_or(error)?;
    for request in &mut requests[index..] {
        if request.opcode == WR_SEND_WITH_INV {
            request.opcode = WR_SEND;
        }
    }
    // The requests before the refused one have been posted.
    check_code(post(requests.as_mut_ptr().wrapping_add(index), &mut refused)).map(|()| false)
}

#[cfg(test)]
mod tests {
    use super::super::abi::WR_RDMA_WRITE;
    use super::*;

    /// Posts to a provider that refuses `unknown`. Returns the result, and the opcodes that the provider has taken.
    fn post_without(unknown: c_int, opcodes: &[c_int]) -> (Option<bool>, Vec<c_int>) {
        // SAFETY: a request consists of integers and pointers.
        let request = |opcode: &c_int| SendWr {
            opcode: *opcode,
            ..unsafe { std::mem::zeroed() }
        };
        let mut requests = Vec::from_iter(opcodes.iter().map(request));
        let end = requests.as_mut_ptr().wrapping_add(requests.len());
        let mut taken = Vec::new();
        let result = post_or_fall_back(&mut requests, |mut next, refused| {
            while next != end {
                // SAFETY: `next` points into the requests.
                let opcode = unsafe { (*next).opcode };
                if opcode == unknown {
                    *refused = next;
                    return rustix::io::Errno::INVAL.raw_os_error();
                }
                taken.push(opcode);
                next = next.wrapping_add(1);
            }
            0
        });
        (result.ok(), taken)
    }

    #[test]
    fn a_provider_without_the_opcode_gets_every_request_once() {
        let asked = [WR_RDMA_WRITE, WR_SEND_WITH_INV, WR_RDMA_WRITE, WR_SEND_WITH_INV];
        let plain = vec![WR_RDMA_WRITE, WR_SEND, WR_RDMA_WRITE, WR_SEND];
        assert_eq!(post_without(-1, &asked), (Some(true), asked.to_vec()));
        assert_eq!(post_without(WR_SEND_WITH_INV, &asked), (Some(false), plain));
        assert_eq!(post_without(WR_RDMA_WRITE, &asked), (None, Vec::new()));
    }
}
