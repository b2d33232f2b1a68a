<hazelcast>
  <group><name>shop</name></group>
  <network>
    <port>2434</port>
