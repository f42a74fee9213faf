"""The golden log of `PacketsFrom` and `PacketsEvict`."""

from aspen.state.packets.commands import PacketPut, PacketReplace, PacketsEvict, PacketsFrom, PacketsPut
from tests.support.state.golden_log import Log, golden
from tests.support.state.workloads_random import Dice, packet, packet_upkeep


@golden
def packet_sources_and_eviction(log: Log) -> None:
    dice = Dice(3)
    for index in range(200):
        batch = tuple(packet(dice, index) for _ in range(1 + dice.below(3)))
        sources = tuple(b"%06d" % dice.below(5) for _ in batch)
        log.apply(PacketsFrom(PacketsPut(batch), () if dice.one_in(4) else sources))
        log.apply(PacketsFrom(PacketPut(*packet(dice, index)), sources[:1]))
        log.apply(PacketsFrom(PacketReplace(*packet(dice, index)), sources))
        if dice.one_in(8):
            log.apply(PacketPut(*packet(dice, index)))
        if dice.one_in(8):
            log.apply(packet_upkeep(dice, log))
        log.apply(PacketsEvict(tuple(packet(dice, index)[0] for _ in range(dice.below(6)))))
    log.apply(PacketsFrom(PacketPut(*packet(dice, 200)), (b"short",)))
    for count in (256, 257):
        log.apply(PacketsEvict(tuple(packet(dice, 200)[0] for _ in range(count))))
