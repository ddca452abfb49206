//! What a controller says of itself, and what commands do.

use super::*;

#[test]
fn a_controller_says_what_linux_asks_of_it() {
    run(async {
        let (target, _) = memory_target().await;
        let (mut admin, cntlid) = Identity::default().admin(target.address).await;
        let cap = admin.execute(property_get(1, 0, true), &[]).await.ok().result;
        assert_eq!(cap & 0xffff, 127, "MQES");
        assert_ne!(cap >> 24 & 0xff, 0, "TO");
        assert_eq!(cap >> 37 & 1, 1, "CSS: NVM");
        let vs = admin.execute(property_get(2, 8, false), &[]).await.ok().result;
        assert!(vs >= 0x0001_0300, "descriptors are asked for from 1.3 on");

        let id = admin
            .execute(transport(sqe(0x06, 3, 0, &[1]), 4096), &[])
            .await
            .ok()
            .data;
        let word = |at: usize| u16::from_le_bytes([id[at], id[at + 1]]);
        let dword = |at: usize| u32::from_le_bytes(id[at..at + 4].try_into().unwrap());
        assert_eq!(&id[4..12], b"serial-1");
        assert_eq!(id[76], 0b1011, "CMIC: ports, controllers, ANA");
        assert_eq!(id[77], 8, "MDTS 1 MiB");
        assert_eq!(word(78), cntlid);
        assert_eq!(
            dword(96),
            1,
            "CTRATT: 128-bit host identifier, and no TBKAS, which older ones misread"
        );
        assert_eq!(id[111], 1, "CNTRLTYPE: I/O");
        assert_eq!(word(320), 1, "KAS");
        assert_ne!(id[342], 0, "ANATT");
        assert_eq!((dword(344), dword(348)), (1024, 1024), "ANAGRPMAX, NANAGRPID");
        assert_eq!(word(514), 128, "MAXCMD");
        assert_eq!((dword(516), dword(540)), (64, 64), "NN, MNAN");
        assert_eq!(word(520), 0b1010_1101, "ONCS");
        assert_eq!(id[525] & 1, 0, "no volatile cache");
        assert_eq!(dword(536), 0x0030_0001, "SGLS");
        assert_eq!(&id[768..768 + SUBNQN.len()], SUBNQN.as_bytes());
        assert_eq!(
            dword(1792) * 16,
            64 + 136 * 1024,
            "IOCCSZ: a shard of 33 blocks, and more"
        );
        assert_eq!(dword(1796) * 16, 16, "IORCSZ");
        assert_eq!(word(1800), 0, "ICDOFF");

        let list = admin
            .execute(transport(sqe(0x06, 4, 0, &[2]), 4096), &[])
            .await
            .ok()
            .data;
        assert_eq!(list[..8], [1, 0, 0, 0, 0, 0, 0, 0]);
        let descriptors = admin
            .execute(transport(sqe(0x06, 5, 1, &[3]), 4096), &[])
            .await
            .ok()
            .data;
        assert_eq!(descriptors[..4], [3, 16, 0, 0]);
        assert_eq!(descriptors[4..20], UUID);
        let ns = admin
            .execute(transport(sqe(0x06, 6, 1, &[0]), 4096), &[])
            .await
            .ok()
            .data;
        assert_eq!(ns[..8], (64_u64 << 8).to_le_bytes(), "NSZE");
        assert_eq!(
            (ns[30], ns[31]),
            (1, 0xfe),
            "NMIC shared, RESCAP without persistence"
        );
        assert_eq!(ns[130], 12, "LBADS");
        assert_eq!(ns[92..96], [1, 0, 0, 0], "ANAGRPID");

        let queues = admin
            .execute(sqe(0x09, 7, 0, &[7, 0x0003_0003]), &[])
            .await
            .ok()
            .result;
        assert_eq!(queues, 0x0003_0003);
        let ana = admin
            .execute(transport(sqe(0x02, 8, 0, &[0x0c | 15 << 16]), 64), &[])
            .await
            .ok()
            .data;
        assert_eq!(ana[8..10], [1, 0], "one group");
        assert_eq!(
            (ana[16], ana[32], ana[48]),
            (1, 1, 1),
            "group 1, optimized, namespace 1"
        );
        // The tail of the longest page that Identify announces: zeroes.
        let tail = transport(sqe(0x02, 8, 0, &[0x0c | 15 << 16, 0, 32768]), 64);
        assert_eq!(admin.execute(tail, &[]).await.ok().data, [0; 64]);
        for lid in [1_u32, 2, 3, 4, 5] {
            admin
                .execute(transport(sqe(0x02, 9, 0xffff_ffff, &[lid | 127 << 16]), 512), &[])
                .await
                .ok();
        }
        let unknown = admin
            .execute(transport(sqe(0x02, 9, 0, &[0xee | 127 << 16]), 512), &[])
            .await;
        assert_eq!(unknown.code(), 0x109);
    });
}

#[test]
fn commands_refuse_what_they_cannot_do() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let blocks = 64 << 8;
        let io = &mut host.io;
        let out_of_range = io.execute(read_sqe(1, blocks, 1), &[]).await;
        assert_eq!(out_of_range.status, 0x4080, "LBA out of range, do not retry");
        let unknown_namespace = io.execute(sqe(0x00, 1, 9, &[]), &[]).await;
        assert_eq!(unknown_namespace.code(), 0x0b);
        let unknown_opcode = io.execute(sqe(0x90, 1, 1, &[]), &[]).await;
        assert_eq!(unknown_opcode.code(), 0x01);
        let short = io
            .execute(inline(write_sqe(1, 0, 2, false), 4096), &[0; 4096])
            .await;
        assert_eq!(short.code(), 0x0f, "less data than blocks");
        let mut outside = inline(write_sqe(1, 0, 1, false), 4096);
        outside[24] = 1;
        assert_eq!(
            io.execute(outside, &[0; 4096]).await.code(),
            0x16,
            "past the capsule's data"
        );
        let too_long = transport(sqe(0x02, 1, 1, &[0, 0, 256]), 257 * 4096);
        assert_eq!(io.execute(too_long, &[]).await.code(), 0x02, "above MDTS");
        let mut keyed = transport(sqe(0x02, 1, 1, &[0, 0, 0]), 4096);
        keyed[39] = 0x40;
        assert_eq!(io.execute(keyed, &[]).await.code(), 0x11);
        // The connection is as good as new.
        io.execute(read_sqe(1, 0, 1), &[]).await.ok();
    });
}

#[test]
fn zeroes_deallocation_compare_and_verify_do_what_they_say() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let io = &mut host.io;
        let ones = vec![1; 4096];
        for lba in 0..4 {
            io.execute(inline(write_sqe(1, lba, 1, false), 4096), &ones)
                .await
                .ok();
        }
        // Write Zeroes with DEAC on block 0, Dataset Management on blocks 1 and 3.
        io.execute(sqe(0x08, 1, 1, &[0, 0, 1 << 25]), &[]).await.ok();
        let mut ranges = Vec::new();
        for lba in [1_u64, 3] {
            ranges.extend([0; 4]);
            ranges.extend(1_u32.to_le_bytes());
            ranges.extend(lba.to_le_bytes());
        }
        io.execute(inline(sqe(0x09, 1, 1, &[1, 4]), 32), &ranges)
            .await
            .ok();
        let read = io.execute(read_sqe(1, 0, 4), &[]).await.ok().data;
        let nonzero: Vec<bool> = read.chunks(4096).map(|block| block[0] == 1).collect();
        assert_eq!(nonzero, [false, false, true, false]);

        let compare = |cid| inline(sqe(0x05, cid, 1, &[2, 0, 0]), 4096);
        io.execute(compare(1), &ones).await.ok();
        let different = io.execute(compare(1), &[2; 4096]).await;
        assert_eq!(different.code(), 0x285);
        io.execute(sqe(0x0c, 1, 1, &[0, 0, 3]), &[]).await.ok();
        let outside = io.execute(sqe(0x0c, 1, 1, &[(64 << 8) - 1, 0, 3]), &[]).await;
        assert_eq!(outside.code(), 0x80);
    });
}

#[test]
fn a_fused_pair_writes_only_what_compares_equal() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let io = &mut host.io;
        let fuse = |mut entry: [u8; 64], bits: u8| {
            entry[1] |= bits;
            entry
        };
        let first = fuse(inline(sqe(0x05, 1, 1, &[0, 0, 0]), 4096), 1);
        let second = fuse(inline(write_sqe(2, 0, 1, false), 4096), 2);

        io.command(first, &[0; 4096]).await;
        io.command(second, &[7; 4096]).await;
        assert_eq!(io.completion().await.ok().cid, 1);
        assert_eq!(io.completion().await.ok().cid, 2);

        io.command(first, &[0; 4096]).await;
        io.command(second, &[9; 4096]).await;
        assert_eq!(io.completion().await.code(), 0x285, "compare failure");
        assert_eq!(
            io.completion().await.code(),
            0x09,
            "aborted due to failed fused command"
        );
        assert_eq!(io.execute(read_sqe(3, 0, 1), &[]).await.ok().data, [7; 4096]);

        // Halves that do not meet.
        assert_eq!(io.execute(second, &[9; 4096]).await.code(), 0x0a);
        io.command(first, &[7; 4096]).await;
        io.command(read_sqe(3, 0, 1), &[]).await;
        assert_eq!(io.completion().await.code(), 0x0a);
        assert_eq!(io.completion().await.ok().cid, 3);

        // A command with the reserved value of FUSE separates them too.
        io.command(first, &[7; 4096]).await;
        io.command(fuse(read_sqe(3, 0, 1), 3), &[]).await;
        assert_eq!(io.completion().await.code(), 0x0a);
        assert_eq!(io.completion().await.code(), 0x02, "invalid field");
        assert_eq!(io.execute(second, &[9; 4096]).await.code(), 0x0a);
    });
}

#[test]
fn a_volume_with_several_paths_neither_advertises_nor_executes_a_fused_pair() {
    run(async {
        let config = RegistryConfig {
            fused_per_association: false,
            ..RegistryConfig::default()
        };
        let target = target_of(config, &[SUBNQN]).await;
        let (drive, _) = memory_target().await;
        let device = MemoryDrive::device(1 << 20);
        let volume = weft_target::NamespaceConfig {
            nsid: 1,
            uuid: [1; 16],
            ana_group: 1,
            ana_state: weft_proto::nvme::log::AnaState::OPTIMIZED,
            source: weft_target::Source::PerAssociation(std::rc::Rc::new(move |_, _| device.clone())),
        };
        target.registry.add_namespace(&nqn(SUBNQN), volume).unwrap();
        // FUSES is at byte 522 of Identify Controller.
        for (address, fuses) in [(target.address, 0), (drive.address, 1)] {
            let mut host = Identity::default().connect(address).await;
            let identify = transport(sqe(0x06, 3, 0, &[1]), 4096);
            assert_eq!(host.admin.execute(identify, &[]).await.ok().data[522], fuses);
        }

        let mut host = Identity::default().connect(target.address).await;
        let mut first = inline(sqe(0x05, 1, 1, &[0, 0, 0]), 4096);
        let mut second = inline(write_sqe(2, 0, 1, false), 4096);
        (first[1], second[1]) = (first[1] | 1, second[1] | 2);
        host.io.command(first, &[0; 4096]).await;
        host.io.command(second, &[7; 4096]).await;
        assert_eq!(host.io.completion().await.code(), 0x02, "invalid field");
        assert_eq!(
            host.io.completion().await.code(),
            0x09,
            "aborted due to failed fused command"
        );
        assert_eq!(host.io.execute(read_sqe(3, 0, 1), &[]).await.ok().data, [0; 4096]);
    });
}

#[test]
fn a_fused_pair_of_admin_commands_is_refused_as_two() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        for (cid, fuse) in [(1, 0b01), (2, 0b10)] {
            let mut command = sqe(0x0a, cid, 0, &[0x07]);
            command[1] |= fuse;
            host.admin.command(command, &[]).await;
        }
        for cid in [1, 2] {
            let completion = host.admin.completion().await;
            assert_eq!((completion.cid, completion.code()), (cid, 0x02), "Invalid Field");
        }
        host.admin.execute(sqe(0x0a, 3, 0, &[0x07]), &[]).await.ok();
    });
}

#[test]
fn a_shutdown_may_have_the_identifier_of_a_pending_event_request() {
    run(async {
        let (target, _) = memory_target().await;
        let (mut admin, _) = Identity::default().admin(target.address).await;
        admin.command(sqe(0x0c, 5, 0, &[]), &[]).await;
        admin.execute(sqe(0x18, 6, 0, &[]), &[]).await.ok();
        admin.execute(property_set_cc(5, 0x0046_4001), &[]).await.ok();
        while admin.execute(property_get(5, 0x1c, false), &[]).await.ok().result & 0b1100 != 0b1000 {}
    });
}

#[test]
fn data_that_does_not_fit_its_sgl_is_refused_and_the_error_is_logged() {
    run(async {
        let (target, _) = memory_target().await;
        let mut host = Identity::default().connect(target.address).await;
        let log = |lid: u32| transport(sqe(0x02, 9, 0xffff_ffff, &[lid | 127 << 16]), 512);
        for command in [sqe(0x06, 3, 0, &[1]), sqe(0x06, 3, 1, &[0]), log(2)] {
            let completion = host.admin.execute(transport(command, 256), &[]).await;
            assert_eq!((completion.code(), completion.data.len()), (0x0f, 0));
        }
        assert_eq!(host.io.execute(read_sqe(77, 1 << 20, 1), &[]).await.code(), 0x80);
        let newest = host.admin.execute(log(1), &[]).await.ok().data;
        let field = |at: usize| u16::from_le_bytes([newest[at], newest[at + 1]]);
        assert_eq!(
            (field(8), field(10), field(12) >> 1 & 0x7ff),
            (1, 77, 0x80),
            "SQID, CID, status"
        );
        assert_ne!(newest[0], 0);
        assert_eq!(
            host.admin.execute(log(2), &[]).await.ok().data[176],
            newest[0],
            "error log entries"
        );
    });
}
