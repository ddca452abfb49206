//! ISA-L at run time: three functions of `libisal.so.2`, found with dlopen.
//!
//! Nothing is linked or built for it, so that the bench needs no package and runs without it.
#![expect(unsafe_code, reason = "calls into a C library that is loaded at run time")]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ops::Range;

use weft_erasure::coefficient;

unsafe extern "C" {
    fn dlopen(file: *const c_char, mode: c_int) -> *mut c_void;
    fn dlsym(library: *mut c_void, symbol: *const c_char) -> *mut c_void;
}

const RTLD_NOW: c_int = 2;

/// `ec_init_tables(k, rows, coefficients, tables)`: 32 bytes of table for each coefficient.
type InitTables = unsafe extern "C" fn(c_int, c_int, *const u8, *mut u8);
/// `ec_encode_data(bytes, k, rows, tables, data, coding)`.
type EncodeData = unsafe extern "C" fn(c_int, c_int, c_int, *const u8, *const *const u8, *const *mut u8);
/// `gf_invert_matrix(matrix, inverse, n)`: 0 if there is one. The matrix is used up.
type InvertMatrix = unsafe extern "C" fn(*mut u8, *mut u8, c_int) -> c_int;

/// The library, loaded for the rest of the process.
pub(crate) struct IsaL {
    init_tables: InitTables,
    encode_data: EncodeData,
    invert_matrix: InvertMatrix,
}

/// It, for one matrix: m outputs of k sources.
pub(crate) struct Encoder<'a> {
    isal: &'a IsaL,
    k: usize,
    m: usize,
    tables: Vec<u8>,
}

impl IsaL {
    pub(crate) fn load() -> Option<Self> {
        // SAFETY: a NUL-terminated name; loading it runs the constructors of a library that the operator installed.
        let library = unsafe { dlopen(c"libisal.so.2".as_ptr(), RTLD_NOW) };
        if library.is_null() {
            return None;
        }
        let find = |name: &CStr| {
            // SAFETY: the handle is a library's, the name NUL-terminated.
            let found = unsafe { dlsym(library, name.as_ptr()) };
            (!found.is_null()).then_some(found)
        };
        let (init_tables, encode_data) = (find(c"ec_init_tables")?, find(c"ec_encode_data")?);
        let invert_matrix = find(c"gf_invert_matrix")?;
        // SAFETY: the signatures are those of erasure_code.h, the same in every version of libisal.so.2.
        unsafe {
            Some(Self {
                init_tables: std::mem::transmute::<*mut c_void, InitTables>(init_tables),
                encode_data: std::mem::transmute::<*mut c_void, EncodeData>(encode_data),
                invert_matrix: std::mem::transmute::<*mut c_void, InvertMatrix>(invert_matrix),
            })
        }
    }

    /// With our coefficients, so that the parity is ours.
    pub(crate) fn encoder(&self, k: usize, m: usize) -> Encoder<'_> {
        self.with_matrix(k, &rows(k, k..k + m))
    }

    /// For the first `lost` shards, from the k that follow them. ISA-L reconstructs by encoding with rows of an inverse.
    pub(crate) fn decoder(&self, k: usize, lost: usize) -> Encoder<'_> {
        let (mut present, mut inverse) = (rows(k, lost..lost + k), vec![0; k * k]);
        // SAFETY: both are k × k.
        let singular =
            unsafe { (self.invert_matrix)(present.as_mut_ptr(), inverse.as_mut_ptr(), k as c_int) };
        assert_eq!(singular, 0, "any k shards give the others");
        self.with_matrix(k, &inverse[..lost * k])
    }

    fn with_matrix(&self, k: usize, coefficients: &[u8]) -> Encoder<'_> {
        let m = coefficients.len() / k;
        let mut tables = vec![0; 32 * k * m];
        // SAFETY: m × k coefficients, and 32 bytes of table for each.
        unsafe { (self.init_tables)(k as c_int, m as c_int, coefficients.as_ptr(), tables.as_mut_ptr()) };
        Encoder {
            isal: self,
            k,
            m,
            tables,
        }
    }
}

/// The rows of our generator matrix that make `shards` of k data shards.
fn rows(k: usize, shards: Range<usize>) -> Vec<u8> {
    let entry = move |shard: usize, data| match shard.checked_sub(k) {
        Some(parity) => coefficient(parity, data),
        None => u8::from(shard == data),
    };
    shards
        .flat_map(|shard| (0..k).map(move |data| entry(shard, data)))
        .collect()
}

impl Encoder<'_> {
    pub(crate) fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) {
        let bytes = data[0].len();
        assert_eq!((data.len(), parity.len()), (self.k, self.m));
        assert!(
            data.iter().all(|shard| shard.len() == bytes) && parity.iter().all(|shard| shard.len() == bytes)
        );
        let mut sources = [std::ptr::null(); 16];
        for (pointer, shard) in sources.iter_mut().zip(data) {
            *pointer = shard.as_ptr();
        }
        let mut outputs = [std::ptr::null_mut(); 4];
        for (pointer, shard) in outputs.iter_mut().zip(parity) {
            *pointer = shard.as_mut_ptr();
        }
        // SAFETY: k sources and m outputs of `bytes` bytes each, as asserted, and tables for k × m coefficients.
        unsafe {
            (self.isal.encode_data)(
                bytes as c_int,
                self.k as c_int,
                self.m as c_int,
                self.tables.as_ptr(),
                sources.as_ptr(),
                outputs.as_ptr(),
            );
        }
    }
}
