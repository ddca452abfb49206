# Linux with digests, under a writer that changes its buffer during direct writes, as Windows guests do. The result is why raw
# devices get only header digests (docs/design/multipath.md). Variables: SUBNQN, PORT (NVMe/TCP).
set -e
step() { echo "guest: $*"; }
# Writes for 10 s over a new path with the given options of `nvme connect`, and sets `errors` to the number of failed writes.
write_with() {
  until nvme connect -t tcp -a 10.0.2.2 -s "$PORT" -n "$SUBNQN" -i 1 -k 5 "$@"; do sleep 1; done
  until name=$(ls /dev/nvme*n1 2> /dev/null); do sleep 0.1; done
  fio --name=writer --filename="$name" --direct=1 --ioengine=psync --rw=randwrite --bs=64k --size=8m --iomem=mmapshared:/tmp/buffer \
    --time_based --runtime=10 --continue_on_error=write --output-format=json > /tmp/result 2> /dev/null || true
  errors=$(sed -n 's/.*"total_err" : \([0-9]*\).*/\1/p' /tmp/result)
  step "with $*: $errors of $(grep -A12 '"write" : {' /tmp/result | sed -n 's/.*"total_ios" : \([0-9]*\).*/\1/p') writes failed"
  nvme disconnect -n "$SUBNQN"
}
dd if=/dev/zero of=/tmp/buffer bs=4k count=64 2> /dev/null
write_with --hdr-digest --data-digest
[ "$errors" = 0 ]
step "the buffer changes from now on"
fio --name=changer --filename=/tmp/buffer --ioengine=mmap --rw=randwrite --bs=4k --size=64k --refill_buffers --invalidate=0 \
  --time_based --runtime=3600 > /dev/null &
write_with --hdr-digest
[ "$errors" = 0 ]
write_with --hdr-digest --data-digest
[ "$errors" -gt 0 ]
step "digest test passed on Linux $(uname -r)"
