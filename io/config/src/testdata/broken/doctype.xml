<?xml version="1.0"?>
<!DOCTYPE hazelcast [
  <!ENTITY a "aaaaaaaaaa">
  <!ENTITY b "&a;&a;&a;&a;&a;&a;&a;&a;&a;&a;">
]>
<hazelcast><group><name>&b;</name></group></hazelcast>
