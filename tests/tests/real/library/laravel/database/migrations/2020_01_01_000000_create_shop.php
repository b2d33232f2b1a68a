<?php

use Illuminate\Database\Migrations\Migration;
use Illuminate\Support\Facades\Schema;

return new class extends Migration {
    public function up()
    {
        Schema::create('customers', function ($table) {
            $table->id();
            $table->string('name')->unique();
            $table->text('settings')->nullable();
            $table->timestamps();
        });
        Schema::create('orders', function ($table) {
            $table->id();
            $table->foreignId('customer_id')->constrained()->cascadeOnDelete();
            $table->decimal('total');
            $table->timestamps();
        });
    }

    public function down()
    {
        Schema::drop('orders');
        Schema::drop('customers');
    }
};
