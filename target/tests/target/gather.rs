//! Gather Read as `docs/format/gather.md` describes the command, and the lists that the target refuses.

use crate::common::*;

/// Sends a Gather Read that claims `count` extents, and offers `bytes` for the returned data.
async fn gather_read(host: &mut Host, count: u32, extents: &[(u64, u32)], bytes: u32) -> Completed {
    let descriptors = extents
        .iter()
        .map(|(start, blocks)| [&start.to_le_bytes()[..], &blocks.to_le_bytes()].concat());
    let list = descriptors.collect::<Vec<_>>().concat();
    host.io
        .execute(transport(sqe(0xc2, 9, 1, &[count - 1]), bytes), &list)
        .await
}

#[test]
fn the_target_announces_the_command_and_returns_extents_in_the_order_of_the_list() {
    run(async {
        let (target, _drive) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let identity = host
            .admin
            .execute(transport(sqe(0x06, 1, 0, &[1]), 4096), &[])
            .await
            .ok();
        assert_eq!(&identity.data[3072..3088], b"WEFT GATHER READ");
        let get_effects = transport(sqe(0x02, 2, 0, &[0x05 | 1023 << 16]), 4096);
        let effects = host.admin.execute(get_effects, &[]).await.ok();
        assert_eq!(effects.data[1024 + 4 * 0xc2..][..4], [1, 0, 0, 0]);
        for lba in [3, 4, 50] {
            let write = inline(write_sqe(1, lba, 1, false), 4096);
            host.io.execute(write, &[lba as u8; 4096]).await.ok();
        }
        let completion = gather_read(&mut host, 3, &[(50, 1), (3, 2), (4, 1)], 4 * 4096)
            .await
            .ok();
        assert!(completion.data == [[50; 4096], [3; 4096], [4; 4096], [4; 4096]].concat());
    });
}

#[test]
fn a_bad_list_fails_its_command_and_keeps_the_connection() {
    const INVALID_FIELD: u16 = 0x02;
    const INVALID_SGL_LENGTH: u16 = 0x0f;
    const LBA_OUT_OF_RANGE: u16 = 0x80;
    run(async {
        let (target, _drive) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        for (count, extents, bytes, code) in [
            (1, &[][..], 4096, INVALID_FIELD),
            (2, &[(0, 1)], 8192, INVALID_FIELD),
            (1, &[(0, 0)], 4096, INVALID_FIELD),
            (2, &[(0, 200), (0, 57)], 1 << 20, INVALID_FIELD),
            (2, &[(0, u32::MAX), (0, u32::MAX)], 1 << 20, INVALID_FIELD),
            (2, &[(0, 1), (9, 1)], 4096, INVALID_SGL_LENGTH),
            (2, &[(0, 1), (u64::MAX, 2)], 3 * 4096, LBA_OUT_OF_RANGE),
            (2, &[(0, 200), (0, 56)], 1 << 20, 0),
        ] {
            assert_eq!(
                gather_read(&mut host, count, extents, bytes).await.code(),
                code,
                "{extents:?}"
            );
        }
    });
}
