<hazelcast>
  <group>
    <name>&passwd;</name>
  </group>
</hazelcast>
