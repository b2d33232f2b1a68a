<hazelcast>
  <group>
    <name>café</name>
  </group>
</hazelcast>
