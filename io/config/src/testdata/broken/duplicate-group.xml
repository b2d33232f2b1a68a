<hazelcast>
  <group><name>shop</name></group>
  <network><join><multicast enabled="true"/></join></network>
  <group><name>shop2</name></group>
</hazelcast>
